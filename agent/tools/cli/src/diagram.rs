//! Writes the tree of forks in a language for diagrams. Pure.

use crate::{
    args::snapshot::DiagramLanguage::{self, Dot, Mermaid},
    tree::{Branch, title},
};

/// VMs are boxes, and snapshots are round.
pub fn write(trees: &[Branch], language: DiagramLanguage) -> String {
    let mut lines = Vec::new();
    let mut pending: Vec<_> = trees.iter().rev().map(|tree| (None, tree)).collect();
    for number in 0.. {
        let Some((parent, branch)) = pending.pop() else {
            break;
        };
        let label = title(branch).replace(['"', '\\', '<', '`'], "_");
        lines.push(match (language, branch.kind) {
            (Dot, "vm") => format!("n{number} [label=\"{label}\", shape=box]"),
            (Dot, _) => format!("n{number} [label=\"{label}\"]"),
            (Mermaid, "vm") => format!("n{number}[\"{label}\"]"),
            (Mermaid, _) => format!("n{number}([\"{label}\"])"),
        });
        lines.extend(parent.map(|parent: usize| match language {
            Dot => format!("n{parent} -> n{number}"),
            Mermaid => format!("n{parent} --> n{number}"),
        }));
        pending.extend(
            branch
                .children
                .iter()
                .rev()
                .map(|child| (Some(number), child)),
        );
    }
    let lines = lines.join("\n  ");
    match language {
        Dot => format!("digraph forks {{\n  rankdir=LR\n  {lines}\n}}"),
        Mermaid => format!("flowchart LR\n  {lines}"),
    }
}
