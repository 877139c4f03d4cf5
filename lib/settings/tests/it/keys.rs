//! Advice for unknown keys.

use std::collections::BTreeMap;

use serde::Deserialize;
use towline_settings::{from_toml, nearest};

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    gpus: Option<toml::Spanned<String>>,
    idle: String,
    relay: Option<toml::Value>,
    cache_mib: u64,
    env: BTreeMap<String, String>,
    shape: Option<Shape>,
    services: BTreeMap<String, Service>,
    rules: Vec<Rule>,
    mcp: Rule,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Shape {
    cpus: u32,
    memory: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Service {
    memory: String,
    port: u16,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Rule {
    allow: bool,
}

fn error(text: &str) -> String {
    from_toml::<File>(text).unwrap_err().to_string().trim_end().to_owned()
}

#[test]
fn a_misplaced_key_gets_its_table() {
    assert_eq!(
        error("# size\ncpus = 8"),
        "line 2: unknown key `cpus`: it belongs under `[shape]` (`shape.cpus`)"
    );
    for (text, advice) in [
        ("memory = '4g'", "it belongs under `[shape]` (`shape.memory`)"),
        ("cpu = 8", "did you mean `cpus`? It belongs under `[shape]` (`shape.cpus`)"),
        ("[shape]\nidle = '1h'", "it belongs at the top of the file, above the first table"),
        ("[shape]\ngpus = '1'", "it belongs at the top of the file, above the first table"),
        ("shape.port = 1", "it belongs under `[services.NAME]` (`services.NAME.port`)"),
        ("allow = true", "it belongs under `[[rules]]` or under `[mcp]`"),
    ] {
        assert!(error(text).ends_with(advice), "{text}: {}", error(text));
    }
}

#[test]
fn a_misspelt_key_gets_the_nearest_of_its_table() {
    for (text, meant) in [
        ("idel = '1h'", "idle"),
        ("IDLE = '1h'", "idle"),
        ("idle-timeout = '1h'", "idle"),
        ("cache = 1", "cache_mib"),
        ("[environment]", "env"),
        ("[shpae]\ncpus = 1", "shape"),
        ("shape = { mem = '1g' }", "memory"),
        ("[services.db]\nmemroy = '1g'", "memory"),
        ("[[rules]]\n[[rules]]\nalow = true", "allow"),
    ] {
        assert!(error(text).ends_with(&format!(": did you mean `{meant}`?")), "{}", error(text));
    }
}

#[test]
fn an_unrelated_key_gets_the_keys_of_its_table() {
    assert_eq!(error("shape.colour = 1"), "line 1: unknown key `colour` (known: cpus, memory)");
    assert!(error(&format!("{} = 1", "k".repeat(100_000))).len() < 300);
    assert!(error("\"a\\u001b[2J\" = 1").contains("`a?[2J`"));
}

#[test]
fn other_mistakes_keep_the_error_of_the_parser() {
    for text in ["idle = 1", "[shape", "shape = 1", "idle = 'a'\nidle = 'b'", "env.cpus = 1"] {
        assert_eq!(from_toml::<File>(text).unwrap_err(), toml::from_str::<File>(text).unwrap_err());
    }
}

#[test]
fn a_word_is_near_if_a_third_of_it_is_wrong() {
    let known = ["run", "ports", "checkpoint"];
    for (typed, meant) in
        [("rnu", Some("run")), ("chekpiont", Some("checkpoint")), ("pytest", None)]
    {
        assert_eq!(nearest(typed, &known), meant);
    }
}
