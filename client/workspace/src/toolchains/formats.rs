//! Writes a settings file anew from the entries that may be copied. No comment survives, because
//! people keep old tokens in comments.

use serde_json::Value;

use super::clean::Cleaner;

/// Maximum depth of an XML document.
const DEPTH_MAX: usize = 32;

/// The syntax of a settings file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// `key=value` on each line.
    Lines,
    /// The same with sections, and with indented lines that continue a value.
    Ini,
    /// Bundler's subset of YAML: `KEY: "value"` on each line.
    Bundler,
    Toml,
    Yaml,
    Xml,
}

impl Format {
    /// Returns a file without its credentials, or `None` if it cannot be parsed.
    pub(super) fn clean(self, text: &str, keys: &[&str], cleaner: &mut Cleaner) -> Option<String> {
        match self {
            Self::Lines | Self::Ini | Self::Bundler => Some(self.clean_lines(text, keys, cleaner)),
            Self::Toml => {
                let document = prune(toml::from_str(text).ok()?, "", cleaner)?;
                toml::to_string(&document).ok()
            }
            Self::Yaml => {
                let document: Value = serde_saphyr::from_str(text).ok()?;
                if document.is_null() {
                    return Some(String::new());
                }
                // JSON is valid YAML.
                let document = prune(document, "", cleaner).filter(Value::is_object)?;
                serde_json::to_string_pretty(&document).ok()
            }
            Self::Xml => clean_xml(text, keys, cleaner),
        }
    }

    fn clean_lines(self, text: &str, keys: &[&str], cleaner: &mut Cleaner) -> String {
        let separator = if self == Self::Bundler { ": " } else { "=" };
        let mut clean = String::from(if self == Self::Bundler { "---\n" } else { "" });

        for line in self.logical_lines(text) {
            let section = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            if section.is_some_and(|name| name.chars().all(char::is_alphabetic)) {
                clean += &format!("{line}\n");
                continue;
            }

            // pip also accepts a colon, whichever comes first.
            let entry = if self == Self::Ini {
                line.split_once(['=', ':'])
            } else {
                line.split_once(separator)
            };
            let Some((key, value)) = entry else { continue };
            let key = key.trim();
            if !key.contains(char::is_whitespace)
                && let Some(value) = cleaner.entry(keys, key, value.trim())
            {
                clean += &format!("{key}{separator}{value}\n");
            }
        }
        clean
    }

    /// Returns the lines without comments, each joined with those that continue it.
    fn logical_lines(self, text: &str) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        let mut first_indent = 0;
        for raw in text.replace('\t', " ").replace("\\\n", "").lines() {
            let line = raw.split(" #").next().and_then(|it| it.split(" ;").next());
            let line = line.unwrap_or_default().trim();
            if line.is_empty() || line.starts_with(['#', ';', '!']) {
                continue;
            }

            let indent = raw.len() - raw.trim_start().len();
            let is_indented = self == Self::Ini && indent > first_indent;
            match lines.last_mut() {
                Some(last) if is_indented && !last.starts_with('[') => *last += &format!(" {line}"),
                _ => {
                    first_indent = indent;
                    lines.push(line.to_owned());
                }
            }
        }
        lines
    }
}

/// Returns the part of the value of `key` that may be copied.
fn prune(value: Value, key: &str, cleaner: &mut Cleaner) -> Option<Value> {
    match value {
        Value::String(text) => cleaner.value(key, &text).map(Value::String),
        Value::Array(items) => {
            Some(items.into_iter().filter_map(|item| prune(item, key, cleaner)).collect())
        }
        Value::Object(table) => {
            let mut kept = serde_json::Map::new();
            for (key, value) in table {
                if cleaner.admits(&key)
                    && let Some(value) = prune(value, &key, cleaner)
                {
                    kept.insert(key, value);
                }
            }
            Some(Value::Object(kept))
        }
        other => Some(other),
    }
}

/// An XML element whose end has not been read yet.
#[derive(Default)]
struct Element<'a> {
    name: &'a str,
    text: String,
    /// The children that may be copied, as XML.
    children: String,
}

/// Cleans Maven's settings, whose attributes carry no setting.
fn clean_xml(text: &str, keys: &[&str], cleaner: &mut Cleaner) -> Option<String> {
    let mut open = vec![Element::default()];
    let mut rest = text;
    while let Some((before, markup)) = rest.split_once('<') {
        open.last_mut()?.text += &before.replace("&amp;", "&");
        if let Some(comment) = markup.strip_prefix("!--") {
            rest = comment.split_once("-->")?.1;
            continue;
        }
        if let Some(data) = markup.strip_prefix("![CDATA[") {
            let (data, after) = data.split_once("]]>")?;
            open.last_mut()?.text += data;
            rest = after;
            continue;
        }

        let (tag, after) = markup.split_once('>')?;
        rest = after;
        if tag.starts_with('!') || open.len() > DEPTH_MAX {
            return None;
        }
        if let Some(name) = tag.strip_prefix('/') {
            let element = open.pop().filter(|element| element.name == name.trim())?;
            let xml = close(&element, &open, keys, cleaner);
            open.last_mut()?.children += &xml.unwrap_or_default();
        } else if !tag.starts_with('?') && !tag.ends_with('/') {
            open.push(Element { name: tag.split_whitespace().next()?, ..Element::default() });
        }
    }

    let document = open.pop()?;
    if open.is_empty() { Some(document.children) } else { None }
}

/// Returns an element as XML, if it may be copied.
fn close(
    element: &Element<'_>,
    parents: &[Element<'_>],
    keys: &[&str],
    cleaner: &mut Cleaner,
) -> Option<String> {
    let name = element.name;
    let text = element.text.trim();
    if text.is_empty() {
        let is_kept = name == "settings" || !element.children.is_empty() && cleaner.admits(name);
        return is_kept.then(|| format!("<{name}>\n{}</{name}>\n", element.children));
    }

    // A character reference could hide the `@` after a password.
    if text.contains("&#") || !cleaner.admits(name) {
        return None;
    }
    let path: Vec<&str> = parents.iter().skip(1).map(|parent| parent.name).chain([name]).collect();
    let value = cleaner.entry(keys, &path.join("."), text)?;
    Some(format!("<{name}>{}</{name}>\n", value.replace('&', "&amp;").replace('<', "&lt;")))
}
