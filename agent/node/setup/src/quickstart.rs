//! `fpagent quickstart`: leads from a fresh host to the first forks, with the commands that a user would type.

mod node;

use std::time::Duration;

use builder::tiny::Tiny;
use client::{
    ask,
    failure::Failure,
    reach::{Address, Reach},
};
use proto::v1::{GetSessionRequest, GetVmRequest, Reason, VmState};

use crate::subprocess::Fpagent;
use cli::{
    args::Global,
    args::quickstart::QuickstartArgs,
    commands::image,
    context::Context,
    destination::{Destination, SERVICE_SOCKET},
};

const IMAGE: &str = "tiny";
const PARENT: &str = "parent";
/// In emulation on a busy host, a boot can take longer than the usual limit.
const BOOT_TIMEOUT: &str = "5m";
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

const NEXT_STEPS: &str = "
Next steps:
  fpagent exec parent-1 -it -- sh     open a shell in a fork
  fpagent diff parent-1               show what has changed in it
  fpagent fork parent-1 -n 5          fork the fork
  fpagent top                         watch the hosts and the tree
  fpagent doctor                      check this host";

pub(crate) async fn run(global: Global, args: QuickstartArgs) -> Result<(), Failure> {
    let context = &for_this_host(global);
    if !context.for_people() {
        return Err(Failure::usage(
            "quickstart prints only text",
            "leave out --output; scripts can use the commands that it prints",
        ));
    }
    let guest = Tiny::read(&args.guest)?;
    let fpagent = Fpagent::of(context, STEP_TIMEOUT)?;

    node::start_if_absent(context, &fpagent, &args).await?;
    let reach = context.reach()?;

    if found(image::get(&reach, IMAGE.to_owned(), false).await)?.is_none() {
        eprintln!(
            "==> importing {} as the image {IMAGE}",
            args.guest.display()
        );
        let mut import = guest.import_command(IMAGE);
        import.extend(["--boot-timeout", BOOT_TIMEOUT].map(String::from));
        let imported = fpagent.call(&import).await;
        imported.map_err(|error| error.of_step("the import"))?;
    }

    run_parent(&reach, &fpagent, args.node.as_deref()).await?;
    fpagent.demonstrate(&["fork", PARENT, "-n", "3"]).await?;
    fpagent.demonstrate(&["tree"]).await?;

    print_next_steps(context, &reach).await
}

/// Only an option leads the quickstart to another cluster.
fn for_this_host(mut global: Global) -> Context {
    if global.addr.is_empty() && global.gateway.is_none() {
        if let Ok(Destination::Gateway {
            login: Some(name), ..
        }) = Destination::of(&global)
        {
            eprintln!(
                "fpagent: warning: other commands use the login {name}, until you run `fpagent login local`"
            );
        }
        global.addr.push(Address::Unix(SERVICE_SOCKET.into()));
    }
    Context::new(global)
}

async fn run_parent(reach: &Reach, fpagent: &Fpagent, node: Option<&str>) -> Result<(), Failure> {
    let request = GetVmRequest {
        vm: PARENT.to_owned(),
    };
    let Some(parent) = found(ask!(reach, vms.get_vm, request.clone()))? else {
        let mut create = vec!["vm", "create", PARENT, "--image", IMAGE, "--wait"];
        if let Some(node) = node {
            create.extend(["--node", node]);
        }
        return fpagent.demonstrate(&create).await;
    };
    if parent.image != IMAGE {
        return Err(Failure::refused(
            format!("there is a VM {PARENT} of another image than {IMAGE}"),
            "it stays unchanged; `fpagent fork VM` forks any running VM",
        ));
    }

    let step: &[&str] = match parent.state() {
        VmState::Running => return Ok(()),
        VmState::Stopped | VmState::Failed => &["vm", "start", PARENT],
        VmState::Paused | VmState::Suspended => &["vm", "resume", PARENT],
        VmState::Pending | VmState::Starting | VmState::Unknown | VmState::Unspecified => {
            &["vm", "wait", PARENT, "--for", "ready"]
        }
    };
    fpagent.demonstrate(step).await
}

fn found<T>(answer: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Err(failure) if failure.reason == Reason::NotFound => Ok(None),
        answer => answer.map(Some),
    }
}

async fn print_next_steps(context: &Context, reach: &Reach) -> Result<(), Failure> {
    context.say(NEXT_STEPS)?;

    let gateway = ask!(reach, sessions.get_session, GetSessionRequest {})?.url;
    if gateway.is_empty() {
        return Ok(());
    }
    context.say(format_args!(
        "  fpagent open                        print a link to the web console\n\
         For the Python package:\n  \
         export FORKYPIG_URL={gateway} FORKYPIG_KEY=$(fpagent key create python --role operator --owner admin)"
    ))
}
