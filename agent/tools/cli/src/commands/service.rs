//! Reaches a service of a VM's Compose project for `exec`, `cp`, `logs` and `forward`, through the script that the
//! project's build has installed.

use std::ffi::OsString;

use builder::compose::SCRIPT;
use client::{
    exec::NOT_STARTED,
    failure::Failure,
    map::program::{Broken, Program},
    reach::Reach,
};
use guest::steps::LABEL;
use proto::v1::ExecStart;

use crate::args::work::ExecArgs;

/// Limit for the script's answers, bytes.
const MAX_OUTPUT: usize = 64 << 10;

/// A service that exists.
pub(super) struct Service {
    vm: String,
    name: String,
}

impl Service {
    pub async fn find(reach: &Reach, vm: &str, name: String) -> Result<Self, Failure> {
        let service = Self {
            vm: vm.to_owned(),
            name,
        };
        service.call(reach, "check", &[]).await?;
        Ok(service)
    }

    /// Returns the arguments of an `exec` in the VM that runs `args` in the service.
    pub fn exec(&self, mut args: ExecArgs) -> ExecArgs {
        let mut words = Vec::from([SCRIPT, "execute", &self.name].map(OsString::from));
        words.push(args.user.take().unwrap_or_default().into());
        words.push(args.cwd.take().unwrap_or_default().into());
        words.extend(
            args.env
                .drain(..)
                .map(|(name, value)| format!("{name}={value}").into()),
        );
        words.push("--".into());

        args.command.splice(..0, words);
        args
    }

    /// Describes the program that prints the service's log.
    pub fn logs(&self, follows: bool) -> ExecStart {
        let follow = format!("--follow={follows}");
        ExecStart {
            vm: self.vm.clone(),
            argv: [SCRIPT, "logs", &self.name, &follow]
                .map(|word| word.to_owned().into())
                .into(),
            env: vec![format!("{LABEL}=").into()],
            ..ExecStart::default()
        }
    }

    /// Returns the service's address, as the guest sees it.
    pub async fn address(&self, reach: &Reach) -> Result<String, Failure> {
        self.call(reach, "address", &[]).await
    }

    /// Creates a temporary folder in the VM, outside the service.
    pub async fn create_folder(&self, reach: &Reach) -> Result<String, Failure> {
        self.call(reach, "create_folder", &[]).await
    }

    pub async fn remove_folder(&self, reach: &Reach, folder: &str) -> Result<(), Failure> {
        self.call(reach, "remove_folder", &[folder.as_bytes()])
            .await
            .map(drop)
    }

    /// Copies from the service to the VM.
    pub async fn get(&self, reach: &Reach, from: &[u8], to: &[u8]) -> Result<(), Failure> {
        self.call(reach, "get", &[from, to]).await.map(drop)
    }

    /// Copies from the VM to the service.
    pub async fn put(&self, reach: &Reach, from: &[u8], to: &[u8]) -> Result<(), Failure> {
        self.call(reach, "put", &[from, to]).await.map(drop)
    }

    /// Runs a function of the script, and returns what it prints.
    async fn call(
        &self,
        reach: &Reach,
        function: &str,
        arguments: &[&[u8]],
    ) -> Result<String, Failure> {
        let words = [SCRIPT, function, &self.name].map(str::as_bytes);
        let step = match (function, arguments) {
            ("put", [_, path]) => {
                format!("(upload) {}:{}", self.name, String::from_utf8_lossy(path))
            }
            _ => String::new(),
        };
        let program = Program {
            argv: words
                .iter()
                .chain(arguments)
                .map(|word| word.to_vec())
                .collect(),
            env: vec![format!("{LABEL}={step}")],
            user: String::new(),
            limit: None,
            input: None,
            most_output: MAX_OUTPUT,
        };
        let outcome = program
            .run(reach, &self.vm)
            .await
            .map_err(|broken| match broken {
                Broken::Again(why) => Failure::refused(why, ""),
                Broken::Final(failure) => failure,
            })?;

        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        match outcome.code {
            0 => Ok(text(&outcome.output)),
            NOT_STARTED => Err(Failure::refused(
                format!("{} has no services", self.vm),
                "--service needs a fork of what `fpagent image build --compose` has built",
            )),
            _ => Err(Failure::refused(text(&outcome.errors) + &outcome.error, "")),
        }
    }
}
