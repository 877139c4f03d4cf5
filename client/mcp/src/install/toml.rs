//! Edits the TOML configuration of Codex.

use toml_edit::{Array, DocumentMut, Item, Table, TableLike, Value};

use super::{Entry, InstallError, Installed, URL_KEYS};

/// The time that Codex allows a call, above the longest timeout of a tool. Its default is a minute.
const TOOL_TIMEOUT_S: i64 = 3700;

fn parse(text: &str) -> Result<DocumentMut, InstallError> {
    // The parser's own message quotes the line, which may contain a secret.
    text.parse().map_err(|error: toml_edit::TomlError| {
        let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
        let line = before.split('\n').count();
        InstallError::Syntax(format!("{} on line {line}", error.message()).into())
    })
}

/// Reads the entry `name` in the table `mcp_servers`.
pub(super) fn installed(text: &str, name: &str) -> Result<Installed, InstallError> {
    let document = parse(text)?;
    let Some(server) = document.get("mcp_servers").and_then(|servers| servers.get(name)) else {
        return Ok(Installed::default());
    };
    Ok(Installed {
        command: server.get("command").and_then(Item::as_str).unwrap_or_default().into(),
        args: server.get("args").map(words).transpose()?.unwrap_or_default(),
    })
}

fn words(args: &Item) -> Result<Vec<String>, InstallError> {
    let words = args
        .as_array()
        .and_then(|array| array.iter().map(|word| word.as_str().map(str::to_owned)).collect());
    words.ok_or_else(|| InstallError::Type("args".into()))
}

/// Adds or updates the entry in the table `mcp_servers`.
pub(super) fn edit(text: &str, entry: &Entry) -> Result<(String, Vec<String>), InstallError> {
    let mut document = parse(text)?;
    let server = table(table(document.as_table_mut(), "mcp_servers")?, &entry.name)?;
    if URL_KEYS.iter().any(|key| server.contains_key(key)) {
        return Err(InstallError::Remote(entry.name.clone()));
    }

    if server.get("command").and_then(Item::as_str) != Some(&entry.command) {
        set(server, "command", entry.command.as_str().into());
    }
    let args = match server.get("args").map(words).transpose()? {
        Some(args) if entry.keep_args || args == entry.args => args,
        _ => {
            set(server, "args", entry.args.iter().collect::<Array>().into());
            entry.args.clone()
        }
    };

    server.entry("tool_timeout_sec").or_insert(toml_edit::value(TOOL_TIMEOUT_S));
    for (name, value) in &entry.env {
        table(server, "env")?.entry(name).or_insert(toml_edit::value(value));
    }

    // The document is printed with line feeds, so a file with CRLF has to be converted back.
    let mut edited = document.to_string();
    if text.contains("\r\n") {
        edited = edited.replace("\r\n", "\n").replace('\n', "\r\n");
    }
    Ok((edited, args))
}

fn table<'a>(
    parent: &'a mut dyn TableLike,
    key: &str,
) -> Result<&'a mut dyn TableLike, InstallError> {
    if !parent.contains_key(key) {
        let mut table = Table::new();
        table.set_implicit(true);
        parent.insert(key, Item::Table(table));
    }
    let table = parent.get_mut(key).and_then(Item::as_table_like_mut);
    table.ok_or_else(|| InstallError::Type(key.into()))
}

/// Sets a key, and keeps the comments around its previous value.
fn set(table: &mut dyn TableLike, key: &str, mut value: Value) {
    match table.get_mut(key).and_then(Item::as_value_mut) {
        Some(previous) => {
            *value.decor_mut() = previous.decor().clone();
            *previous = value;
        }
        None => drop(table.insert(key, Item::Value(value))),
    }
}
