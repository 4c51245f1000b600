//! Prints results as aligned columns, JSON or YAML.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io::{self, Write},
    iter,
};

use serde::Serialize;
use serde_norway::Value;

use super::args::Format;

/// Spaces between two columns.
const GAP: usize = 2;

/// An object that can be a row of a table.
pub trait Row: Sized + 'static {
    const COLUMNS: &'static [Column<Self>];
    /// The columns that a narrow terminal loses, in this order. Lines that are still too long wrap: no value is cut.
    const MINOR: &'static [&'static str] = &[];

    /// Returns the owner of the object, if it has one. A table gets a column OWNER if its rows have
    /// different owners.
    fn owner(&self) -> Option<&str> {
        None
    }

    /// Returns the titles of the columns.
    fn header(wide: bool) -> Vec<&'static str> {
        shown::<Self>(wide).map(|column| column.title).collect()
    }

    /// Returns the values of the columns, one for each title.
    fn cells(&self, wide: bool) -> Vec<String> {
        shown(wide).map(|column| (column.cell)(self)).collect()
    }
}

/// A column of a table whose rows are objects of type `T`.
pub struct Column<T> {
    title: &'static str,
    cell: fn(&T) -> String,
    /// The format that has this column, if not both have it.
    only_in: Option<Format>,
}

/// Returns a column of every table.
pub const fn column<T>(title: &'static str, cell: fn(&T) -> String) -> Column<T> {
    Column {
        title,
        cell,
        only_in: None,
    }
}

/// Returns a column that `-o wide` adds.
pub const fn wide<T>(title: &'static str, cell: fn(&T) -> String) -> Column<T> {
    Column {
        title,
        cell,
        only_in: Some(Format::Wide),
    }
}

/// Returns a column that `-o wide` leaves out.
pub const fn narrow<T>(title: &'static str, cell: fn(&T) -> String) -> Column<T> {
    Column {
        title,
        cell,
        only_in: Some(Format::Table),
    }
}

fn shown<T: Row>(wide: bool) -> impl Iterator<Item = &'static Column<T>> {
    let format = if wide { Format::Wide } else { Format::Table };
    let columns = T::COLUMNS.iter();
    columns.filter(move |column| column.only_in.is_none_or(|only| only == format))
}

/// An object that `show` can print briefly.
pub trait Summary: Serialize {
    /// By default, the fields that have a value, with a group for each nested object.
    fn groups(&self) -> Vec<Group> {
        groups_of(&serde_norway::to_value(self).unwrap_or_default())
    }
}

fn groups_of(object: &Value) -> Vec<Group> {
    let mut fields = Vec::new();
    describe("", object, &mut fields);

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (name, value) in fields.iter().filter(|(_, value)| value != "-") {
        let (group, name) = name.rsplit_once('.').unwrap_or(("", name));
        groups.entry(group).or_default().push((name, value.clone()));
    }
    groups
        .into_iter()
        .map(|(title, facts)| Group::new(title, facts))
        .collect()
}

/// The lines of related facts under a title. Empty if no fact has a value.
#[derive(Debug)]
pub struct Group(String);

impl Group {
    pub fn new<'a>(
        title: impl AsRef<str>,
        facts: impl IntoIterator<Item = (&'a str, String)>,
    ) -> Self {
        let lines: String = facts
            .into_iter()
            .filter(|(_, value)| !value.trim().is_empty())
            .map(|(name, value)| {
                let width = if name.is_empty() { 0 } else { 15 };
                format!("  {:width$} {}\n", printable(name), printable(value.trim()))
            })
            .collect();
        Self(match title.as_ref() {
            title if title.is_empty() || lines.is_empty() => lines,
            title => format!("{}\n{lines}", printable(title)),
        })
    }
}

pub fn summary(to: &mut impl Write, object: &impl Summary) -> io::Result<()> {
    let text: String = object.groups().into_iter().map(|group| group.0).collect();
    writeln!(to, "{text}\nAll fields: -o wide")
}

#[derive(Serialize)]
struct Items<'a, T> {
    items: &'a [T],
}

/// Prints a list: a table, or an object with the field `items`.
pub fn list<T: Serialize + Row>(
    to: &mut impl Write,
    format: Format,
    items: &[T],
) -> io::Result<()> {
    match format {
        Format::Table | Format::Wide => {
            let (header, rows) = columns(items, format == Format::Wide);
            table(to, &header, rows)
        }
        Format::Json | Format::Yaml => data(to, format, &Items { items }),
    }
}

/// Prints a table for a terminal of this width. Returns the titles of the columns that it has left out.
pub fn fitted<T: Row>(
    to: &mut impl Write,
    items: &[T],
    width: usize,
) -> io::Result<Vec<&'static str>> {
    let (header, rows) = columns(items, false);
    fitted_table(to, header, rows, T::MINOR, width)
}

fn fitted_table(
    to: &mut dyn Write,
    mut header: Vec<&'static str>,
    mut rows: Vec<Vec<String>>,
    minor: &[&str],
    width: usize,
) -> io::Result<Vec<&'static str>> {
    // An object without a name can only be used by its id.
    let name = header.iter().position(|title| *title == "NAME");
    let all_have_names = name.is_some_and(|name| rows.iter().all(|row| !row[name].is_empty()));
    let minor = minor
        .iter()
        .copied()
        .filter(|title| *title != "ID" || all_have_names);

    let mut hidden = Vec::new();
    for title in minor {
        let needed: usize = widths(&header, &rows).iter().map(|width| width + GAP).sum();
        if needed - GAP <= width {
            break;
        }
        if let Some(column) = header.iter().position(|other| *other == title) {
            hidden.push(header.remove(column));
            for row in &mut rows {
                row.remove(column);
            }
        }
    }

    table(to, &header, rows)?;
    Ok(hidden)
}

/// Returns the titles and the rows of a table.
fn columns<T: Row>(items: &[T], wide: bool) -> (Vec<&'static str>, Vec<Vec<String>>) {
    let mut header = T::header(wide);
    let mut rows: Vec<Vec<String>> = items.iter().map(|item| item.cells(wide)).collect();

    let first = items.first().and_then(Row::owner);
    if items.iter().any(|item| item.owner() != first) {
        header.insert(1, "OWNER");
        for (row, item) in rows.iter_mut().zip(items) {
            row.insert(1, item.owner().unwrap_or_default().to_owned());
        }
    }
    (header, rows)
}

fn widths(header: &[&str], rows: &[Vec<String>]) -> Vec<usize> {
    let mut widths: Vec<usize> = header.iter().copied().map(cell_width).collect();
    for row in rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell_width(cell).max(*width);
        }
    }
    widths
}

/// Prints one object with all of its fields: one line per field, or as JSON or YAML.
pub fn object<T: Serialize>(to: &mut impl Write, format: Format, object: &T) -> io::Result<()> {
    match format {
        Format::Table | Format::Wide => {
            // Through YAML, because its values keep the order of the fields, unlike those of JSON.
            let fields = serde_norway::to_value(object).map_err(io::Error::other)?;
            let mut lines = Vec::new();
            describe("", &fields, &mut lines);
            let width = lines
                .iter()
                .map(|(name, _)| name.chars().count())
                .max()
                .unwrap_or(0);
            for (name, value) in lines {
                writeln!(to, "{name:width$}  {}", printable(&value))?;
            }
            Ok(())
        }
        Format::Json | Format::Yaml => data(to, format, object),
    }
}

// `data` and `table` write their whole text at once. Standard output is flushed after every line,
// which is slow for a list of ten thousand VMs.

/// Prints an object as JSON or YAML.
pub fn data<T: Serialize>(to: &mut impl Write, format: Format, object: &T) -> io::Result<()> {
    match format {
        Format::Yaml => write!(
            to,
            "{}",
            serde_norway::to_string(object).map_err(io::Error::other)?
        ),
        _ => {
            let mut text = serde_json::to_vec_pretty(object)?;
            text.push(b'\n');
            to.write_all(&text)
        }
    }
}

/// Prints rows in aligned columns, two spaces apart.
pub fn table(to: &mut dyn Write, header: &[&str], rows: Vec<Vec<String>>) -> io::Result<()> {
    let widths = widths(header, &rows);
    let header = header.iter().map(|&title| title.to_owned()).collect();
    let rows: Vec<Vec<String>> = iter::once(header).chain(rows).collect();

    let mut text = String::new();
    for row in &rows {
        let mut spaces = 0;
        for (cell, width) in row.iter().zip(&widths) {
            let cell = cell_text(cell);
            text.extend(iter::repeat_n(' ', spaces));
            text.push_str(&cell);
            spaces = width + GAP - cell.chars().count();
        }
        text.push('\n');
    }
    to.write_all(text.as_bytes())
}

fn cell_width(cell: &str) -> usize {
    cell_text(cell).chars().count()
}

fn cell_text(cell: &str) -> Cow<'_, str> {
    match cell.trim_end() {
        "" => "-".into(),
        cell => printable(cell),
    }
}

/// Prints the warnings in an agent's answer.
pub(super) fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("fpagent: warning: {}", printable(warning));
    }
}

/// Replaces control characters by spaces: text from the cluster must not control the user's
/// terminal.
pub(super) fn printable(text: &str) -> Cow<'_, str> {
    if !text.chars().any(char::is_control) {
        return text.into();
    }
    text.replace(char::is_control, " ").into()
}

fn describe(name: &str, value: &Value, lines: &mut Vec<(String, String)>) {
    match value {
        Value::Mapping(fields) if !fields.is_empty() => {
            for (key, value) in fields {
                describe(
                    &field_path(name, key.as_str().unwrap_or_default()),
                    value,
                    lines,
                );
            }
        }
        Value::Sequence(items) if items.iter().any(Value::is_mapping) => {
            for (index, item) in items.iter().enumerate() {
                describe(&field_path(name, &index.to_string()), item, lines);
            }
        }
        _ => lines.push((name.to_owned(), value_text(name, value))),
    }
}

fn field_path(parent: &str, key: &str) -> String {
    if parent.is_empty() {
        key.to_owned()
    } else {
        format!("{parent}.{key}")
    }
}

fn value_text(name: &str, value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() => text.clone(),
        Value::Number(number) => match number.as_u64() {
            Some(bytes) if name.ends_with("Bytes") => units::show_size(bytes),
            _ => number.to_string(),
        },
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Sequence(items) if !items.is_empty() => items
            .iter()
            .map(|item| value_text("", item))
            .collect::<Vec<_>>()
            .join(", "),
        Value::Tagged(tagged) => value_text(name, &tagged.value),
        Value::Null | Value::String(_) | Value::Sequence(_) | Value::Mapping(_) => "-".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Thing {
        name: &'static str,
        #[serde(rename = "memoryBytes")]
        memory: u64,
        tags: Vec<&'static str>,
        #[serde(skip)]
        owner: &'static str,
        inner: BTreeMap<&'static str, bool>,
    }

    impl Row for Thing {
        const COLUMNS: &'static [Column<Self>] = &[
            column("NAME", |thing| thing.name.to_owned()),
            column("TAGS", |thing| thing.tags.join(",")),
            wide("MEMORY", |thing| thing.memory.to_string()),
        ];

        fn owner(&self) -> Option<&str> {
            Some(self.owner)
        }
    }

    fn things() -> [Thing; 2] {
        let inner = BTreeMap::from([("on", true)]);
        [
            Thing {
                name: "a",
                memory: 256 << 20,
                tags: vec!["x", "y"],
                owner: "ann",
                inner,
            },
            Thing {
                name: "long\x1b[0m",
                memory: 1,
                tags: vec![],
                owner: "ann",
                inner: Default::default(),
            },
        ]
    }

    fn text(print: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> String {
        let mut out = Vec::new();
        print(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn tables() {
        assert_eq!(
            text(|out| list(out, Format::Table, &things())),
            "NAME      TAGS\na         x,y\nlong [0m  -\n"
        );
        assert_eq!(
            text(|out| list(out, Format::Wide, &things()[..1])),
            "NAME  TAGS  MEMORY\na     x,y   268435456\n"
        );
        assert_eq!(
            text(|out| list::<Thing>(out, Format::Table, &[])),
            "NAME  TAGS\n"
        );
        let [first, second] = things();
        let others = Thing {
            owner: "bob",
            ..second
        };
        assert_eq!(
            text(|out| list(out, Format::Table, &[first, others])),
            "NAME      OWNER  TAGS\na         ann    x,y\nlong [0m  bob    -\n"
        );
    }

    #[test]
    fn objects() {
        let expected = "name         a\nmemoryBytes  256M\ntags         x, y\ninner.on     yes\n";
        assert_eq!(
            text(|out| object(out, Format::Table, &things()[0])),
            expected
        );
    }

    #[test]
    fn machine_forms() {
        let json: serde_json::Value =
            serde_json::from_str(&text(|out| list(out, Format::Json, &things()))).unwrap();
        assert_eq!(json["items"][0]["memoryBytes"], 256 << 20);
        assert_eq!(json["items"][1]["tags"], serde_json::json!([]));
        let yaml = text(|out| list(out, Format::Yaml, &things()[..1]));
        assert_eq!(
            yaml,
            "items:\n- name: a\n  memoryBytes: 268435456\n  tags:\n  - x\n  - y\n  inner:\n    on: true\n"
        );
    }
}
