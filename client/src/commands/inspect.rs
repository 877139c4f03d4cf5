//! `tow inspect`: shows detailed information on sandboxes.

use clap::Args;
use towline_sdk::human;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;
use crate::sandbox;

/// Arguments of `tow inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Sandbox names or IDs
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Print one JSON object per sandbox
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: InspectArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    for name in &args.names {
        print(env, &json::sandbox(&sandbox::find(&cluster, name).await?))?;
    }
    Ok(Exit::OK)
}

/// Prints an object as JSON or as indented text.
pub(super) fn print(env: &Env, object: &serde_json::Value) -> anyhow::Result<()> {
    match env.printer.json() {
        true => env.printer.object(object)?,
        false => lines(object, 0).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    Ok(())
}

/// Formats an object with one field per line, indenting nested objects.
fn lines(object: &serde_json::Value, depth: usize) -> Vec<String> {
    let Some(fields) = object.as_object() else { return Vec::new() };
    let mut all = Vec::new();
    for (name, value) in fields {
        let indent = "  ".repeat(depth);
        let text = match value {
            serde_json::Value::Null => continue,
            serde_json::Value::Object(_) => {
                all.push(format!("{indent}{name}:"));
                all.extend(lines(value, depth + 1));
                continue;
            }
            serde_json::Value::String(text) if text.is_empty() => continue,
            serde_json::Value::String(text) => human::printable(text),
            other => other.to_string(),
        };
        if !(depth == 0 && name == "schema") {
            all.push(format!("{indent}{name}: {text}"));
        }
    }
    all
}
