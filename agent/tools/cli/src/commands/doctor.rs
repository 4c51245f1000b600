//! `fpagent doctor`: asks an agent to check its host. With `--qemu`, asks what another QEMU could not load. With
//! `--untrusted`, asks what is open to hostile guests. The crate `setup` adds the checks that run programs here.

use client::{ask, failure::Failure, reach::Reach};
use proto::v1::{CheckHostRequest, HostCheck, HostCheckResult};

use crate::{args::DoctorArgs, client_only::needs_host, context::Context};

pub(crate) async fn run(context: &Context, args: DoctorArgs) -> Result<(), Failure> {
    if args.boot {
        return Err(needs_host("--boot"));
    }
    if args.qemu_program().is_some() {
        return Err(needs_host("--qemu with a program instead of a version"));
    }

    let reach = context.reach()?;
    let checks = if let Some(version) = args.qemu {
        other_qemu(&reach, version, Vec::new()).await?
    } else if args.untrusted {
        untrusted(&reach).await?
    } else {
        host(&reach).await?
    };
    report(context, &checks)
}

/// Prints the checks, and fails if one has failed.
pub fn report(context: &Context, checks: &[HostCheck]) -> Result<(), Failure> {
    context.list(checks)?;
    match checks
        .iter()
        .filter(|check| check.result() == HostCheckResult::Failed)
        .count()
    {
        0 => Ok(()),
        1 => Err(Failure::refused(
            "one check failed",
            "follow its hint, and check again",
        )),
        count => Err(Failure::refused(
            format!("{count} checks failed"),
            "follow their hints, and check again",
        )),
    }
}

/// Returns the agent's own checks of its host.
pub async fn host(reach: &Reach) -> Result<Vec<HostCheck>, Failure> {
    let answer = ask!(reach, cluster.check_host, CheckHostRequest::default())?;
    Ok(answer.checks)
}

/// Asks what another QEMU could not load. Without its `machines`, only the version counts.
pub async fn other_qemu(
    reach: &Reach,
    version: String,
    machines: Vec<String>,
) -> Result<Vec<HostCheck>, Failure> {
    let request = CheckHostRequest {
        qemu_version: version,
        qemu_machines: machines,
        untrusted: false,
    };
    Ok(ask!(reach, cluster.check_host, request.clone())?.checks)
}

/// Asks what is open to guests that nobody trusts.
async fn untrusted(reach: &Reach) -> Result<Vec<HostCheck>, Failure> {
    let request = CheckHostRequest {
        untrusted: true,
        ..CheckHostRequest::default()
    };
    Ok(ask!(reach, cluster.check_host, request.clone())?.checks)
}
