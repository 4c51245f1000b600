//! `fpagent top`: the hosts and the tree of forks, refreshed every second.

use std::{
    io::{self, IsTerminal as _, Write as _},
    pin::pin,
    time::Duration,
};

use client::{ask, failure::Failure, reach::Reach};
use futures::{StreamExt as _, stream};
use proto::v1::{ListNodesRequest, Node};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use super::tree::forest;
use crate::{
    context::Context,
    output::{printable, table},
    signals::interruptible,
    terminal::{self, FullScreen},
    tree::{LinePieces, draw},
    views::node::NodeView,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the last line reports that the cluster does not answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Width of the bar for a host's memory.
const BAR: u64 = 10;

struct Frame {
    hosts: String,
    tree: String,
}

pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    if !context.for_people() {
        return Err(Failure::usage(
            "`top` prints only text",
            "use `fpagent node ls` and `fpagent tree`",
        ));
    }
    let reach = context.reach_for(context.global.timeout.unwrap_or(TIMEOUT))?;
    let frame = read(&reach).await?;
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        interruptible(watch(&reach, frame)).await
    } else {
        context.say(format_args!("{}\n{}", frame.hosts, frame.tree.trim_end()))
    }
}

async fn read(reach: &Reach) -> Result<Frame, Failure> {
    let nodes = ask!(reach, nodes.list_nodes, ListNodesRequest {})?.nodes;
    let mut hosts = Vec::new();
    table(
        &mut hosts,
        &["HOST", "STATE", "VMS", "QUEUE", "MEMORY", "DISK FREE"],
        nodes.into_iter().map(host).collect(),
    )?;

    let mut tree = draw(&forest(reach).await?.whole(), LinePieces::for_locale());
    if tree.is_empty() {
        tree += "There are no VMs yet: see `fpagent vm create --help`.";
    }
    Ok(Frame {
        hosts: String::from_utf8_lossy(&hosts).into_owned(),
        tree,
    })
}

fn host(node: Node) -> Vec<String> {
    let node = NodeView::from(node);
    let (memory, disk) = node
        .capacity
        .zip(node.room)
        .map(|(capacity, room)| {
            let total = capacity.memory_bytes.max(1);
            let used = total.saturating_sub(room.free_memory_bytes);
            let bar: String = (0..BAR)
                .map(|at| if at * total < used * BAR { '|' } else { ' ' })
                .collect();
            let [used, total, disk] = [used, total, room.free_disk_bytes].map(units::show_size);
            (format!("[{bar}] {used} of {total}"), disk)
        })
        .unwrap_or_default();
    vec![
        format!("{:.16}", node.name),
        node.state.to_owned(),
        node.vms.to_string(),
        node.queued_requests.to_string(),
        memory,
        disk,
    ]
}

async fn watch(reach: &Reach, mut frame: Frame) -> Result<(), Failure> {
    let _screen = FullScreen::enter()?;
    let mut keys = terminal::input();
    let mut resized = signal(SignalKind::window_change())?;
    let mut frames = pin!(stream::repeat(()).then(|()| async {
        sleep(INTERVAL).await;
        read(reach).await
    }));
    let mut first = 0;
    let mut problem = None;
    loop {
        let page = paint(&frame, &mut first, problem.as_deref())?;
        tokio::select! {
            Some(next) = frames.next() => match next {
                Ok(next) => (frame, problem) = (next, None),
                Err(failure) => problem = Some(format!("reconnecting: {}", failure.message())),
            },
            _ = resized.recv() => {}
            key = keys.recv() => match key.transpose()?.as_deref() {
                // Ctrl-C is a key in raw mode.
                None | Some([.., b'q' | 3]) => return Ok(()),
                Some(key) => first = scrolled(first, key, page),
            },
        }
    }
}

fn scrolled(first: usize, key: &[u8], page: usize) -> usize {
    match key {
        b"j" | b"\x1b[B" => first + 1,
        b"k" | b"\x1b[A" => first.saturating_sub(1),
        b" " | b"\x1b[6~" => first + page,
        b"b" | b"\x1b[5~" => first.saturating_sub(page),
        b"g" | b"\x1b[H" => 0,
        b"G" | b"\x1b[F" => usize::MAX,
        _ => first,
    }
}

/// Draws the screen, and keeps `first` within the lines that scroll. Returns how many of them fit. The hosts scroll too
/// if they would take more than half of the screen.
fn paint(frame: &Frame, first: &mut usize, problem: Option<&str>) -> io::Result<usize> {
    let (rows, columns) = terminal::size();
    let rows = rows as usize - 1;
    let columns = columns as usize;
    let all: Vec<&str> = frame
        .hosts
        .lines()
        .chain([""])
        .chain(frame.tree.lines())
        .collect();
    let head = frame.hosts.lines().count() + 1;
    let (fixed, rest) = all.split_at(if head <= rows / 2 { head } else { 0 });
    let page = rows - fixed.len();
    *first = rest.len().saturating_sub(page).min(*first);

    let mut text = "\x1b[H".to_owned();
    for line in fixed
        .iter()
        .chain(&rest[*first..])
        .chain(std::iter::repeat(&""))
        .take(rows)
    {
        text += &format!("{line:columns$.columns$}\r\n");
    }

    let help = format!(
        "lines {}-{} of {}   arrows scroll   q quits",
        *first + 1,
        rest.len().min(*first + page),
        rest.len()
    );
    text += &format!(
        "\x1b[7m{:columns$.columns$}\x1b[0m",
        printable(problem.unwrap_or(&help))
    );
    io::stdout().write_all(text.as_bytes())?;
    io::stdout().flush().map(|()| page)
}
