//! Events, as they are printed.

use proto::v1;

use super::time_text;

/// Returns the titles of the columns. Columns have fixed widths, because later events are not
/// known yet.
pub fn header(wide: bool) -> String {
    line(
        wide,
        [
            "POSITION", "AT", "KIND", "NAME", "NODE", "OWNER", "ID", "DETAIL",
        ],
    )
}

/// Returns the line for table format. Shows only the number of the position, without the
/// incarnation.
pub fn text(event: &v1::Event, wide: bool) -> String {
    let number = event.position.rsplit('.').next().unwrap_or_default();
    let name = match event.name.as_str() {
        "" => &event.id,
        name => name,
    };
    let at = time_text(event.at);
    let [node, owner, id] =
        [&event.node, &event.owner, &event.id].map(|cell| match cell.as_str() {
            "" => "-",
            cell => cell,
        });
    line(
        wide,
        [
            number,
            &at,
            &event.kind,
            name,
            node,
            owner,
            id,
            &event.detail,
        ],
    )
}

fn line(wide: bool, [number, at, kind, name, node, owner, id, detail]: [&str; 8]) -> String {
    let more = if wide {
        format!("{owner:12}  {id:26}  ")
    } else {
        String::new()
    };
    let line = format!("{number:<8}  {at:24}  {kind:21}  {name:26}  {node:12}  {more}{detail}");
    line.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_a_line_and_an_object() {
        let event = v1::Event {
            position: "01X.17".into(),
            kind: "vm.failed".into(),
            id: "01Y".into(),
            name: "web".into(),
            owner: "ann".into(),
            node: "node1".into(),
            detail: "no memory".into(),
            ..Default::default()
        };
        let words = |line: String| {
            let words = line.split_whitespace().map(str::to_owned);
            words.collect::<Vec<_>>()
        };
        assert_eq!(
            words(text(&event, false)),
            ["17", "vm.failed", "web", "node1", "no", "memory"]
        );
        assert_eq!(
            words(text(&event, true)),
            [
                "17",
                "vm.failed",
                "web",
                "node1",
                "ann",
                "01Y",
                "no",
                "memory"
            ]
        );
        let begins = |line: &str, what: &str| line.find(what);
        assert_eq!(
            begins(&header(false), "DETAIL"),
            begins(&text(&event, false), "no memory")
        );
        assert_eq!(
            serde_json::to_value(&event).unwrap(),
            serde_json::json!({
                "position": "01X.17", "at": null, "kind": "vm.failed", "id": "01Y", "name": "web", "owner": "ann", "node": "node1",
                "vm": "", "detail": "no memory"
            })
        );
    }
}
