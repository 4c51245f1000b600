//! Creates the node of `quickstart`, and starts its agent.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::net::UnixStream,
    path::Path,
    process::Stdio,
};

use client::{failure::Failure, reach::Address};
use tokio::process::Command;

use super::super::{init, subprocess::Fpagent};
use crate::config;
use cli::{
    args::quickstart::{QuickstartArgs, SERVICE_DATA_DIR},
    context::Context,
    destination::SERVICE_SOCKET,
};

const SERVICE_SETTINGS: &str = "/etc/fpagent/fpagent.conf";

/// Does nothing if the agent of `--addr` runs, or is on another host.
pub(super) async fn start_if_absent(
    context: &Context,
    fpagent: &Fpagent,
    args: &QuickstartArgs,
) -> Result<(), Failure> {
    let [Address::Unix(socket)] = context.global.addr.as_slice() else {
        return Ok(());
    };
    if !is_absent(socket) {
        return Ok(());
    }
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::refused(
            format!("no agent listens on {}", socket.display()),
            "run `fpagent quickstart` as root, which starts one",
        ));
    }

    crate::kernel::check()?;

    let is_new = !args.data_dir.join("identity.json").exists();
    if is_new {
        create(fpagent, args).await?;
    }

    if !is_service(socket, &args.data_dir).await {
        return start_in_background(fpagent, socket, args).await;
    }
    if is_new {
        enable_gateway(&args.http)?;
    }
    start_service().await
}

fn is_absent(socket: &Path) -> bool {
    UnixStream::connect(socket).is_err_and(|error| {
        matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::ConnectionRefused
        )
    })
}

async fn create(fpagent: &Fpagent, args: &QuickstartArgs) -> Result<(), Failure> {
    init::check_free(&args.http, "--http")?;

    let data_dir = args.data_dir.to_string_lossy();
    let name = args.node.as_deref().unwrap_or("node1");
    let init = [
        "init",
        "--data-dir",
        &data_dir,
        "--name",
        name,
        "--listen",
        &args.listen,
    ];
    println!("$ fpagent {}", init.join(" "));
    let created = fpagent.call(&init).await;
    created.map_err(|error| error.of_step("init"))
}

/// True if systemd runs, and its unit would start the agent with these paths.
async fn is_service(socket: &Path, data_dir: &Path) -> bool {
    let has_paths = socket == Path::new(SERVICE_SOCKET) && data_dir == Path::new(SERVICE_DATA_DIR);
    if !has_paths || !Path::new("/run/systemd/system").exists() {
        return false;
    }

    let mut show_unit = Command::new("systemctl");
    let shown = show_unit.args(["cat", "fpagent"]).output().await;
    shown.is_ok_and(|output| output.status.success())
}

/// Keeps an address that the settings already have.
fn enable_gateway(address: &str) -> Result<(), Failure> {
    let failed = |error: &dyn std::error::Error| {
        Failure::refused(
            format!("cannot enable the gateway in {SERVICE_SETTINGS}: {error}"),
            &format!("add the line `http = {address}` yourself, and repeat the command"),
        )
    };
    let text = fs::read_to_string(SERVICE_SETTINGS).map_err(|error| failed(&error))?;
    let settings = config::parse(&cli::text::decode_lossy(text.as_bytes()));
    let settings = settings.map_err(|error| failed(&error))?;
    if settings.iter().any(|setting| setting.name == "http") {
        return Ok(());
    }

    println!("$ echo 'http = {address}' >>{SERVICE_SETTINGS}");
    File::options()
        .append(true)
        .open(SERVICE_SETTINGS)
        .and_then(|mut file| writeln!(file, "\nhttp = {address}"))
        .map_err(|error| failed(&error))
}

/// Returns when the agent has told systemd that it is ready.
async fn start_service() -> Result<(), Failure> {
    println!("$ systemctl enable --now fpagent");
    let status = Command::new("systemctl")
        .args(["enable", "--now", "--quiet", "fpagent"])
        .status()
        .await?;
    if status.success() {
        return Ok(());
    }
    Err(Failure::refused(
        "the service has not started",
        "`journalctl -u fpagent` says why",
    ))
}

async fn start_in_background(
    fpagent: &Fpagent,
    socket: &Path,
    args: &QuickstartArgs,
) -> Result<(), Failure> {
    let data_dir = args.data_dir.to_string_lossy();
    let socket = socket.to_string_lossy();
    let guest = args.guest.to_string_lossy();
    let run = [
        "run",
        "--data-dir",
        &data_dir,
        "--socket",
        &socket,
        "--http",
        &args.http,
        "--guest",
        &guest,
    ];
    let log = args.data_dir.join("agent.log");
    println!("$ fpagent {} 2>>{} &", run.join(" "), log.display());

    // The terminal's signals do not reach another process group, also when the terminal is closed.
    let mut agent = fpagent
        .command(&run)?
        .stdout(Stdio::null())
        .stderr(File::options().create(true).append(true).open(&log)?)
        .process_group(0)
        .spawn()?;
    let pid = agent.id().unwrap_or_default();

    if let Err(last_line) = fpagent.wait_for_agent(&mut agent, &log).await {
        drop(agent.kill().await);
        return Err(Failure::refused(
            format!("the agent has not started: {last_line}"),
            &format!("its log is {}", log.display()),
        ));
    }
    println!("The agent is no service, and does not start with the host. `kill {pid}` stops it.");
    Ok(())
}
