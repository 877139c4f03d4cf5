//! Variables in the arguments of steps. As in a Dockerfile, `$NAME`, `${NAME}` and forms such as
//! `${NAME:-WORD}` are replaced, and all other text stays as it is.

use std::collections::BTreeMap;

use towline_settings::variables::{Dialect, Problem, expand_str};

use crate::e2b::error::{Error, Result};

/// Maximum size of an argument, before and after its expansion.
pub(super) const TEXT_MAX: usize = 60 << 10;
/// Maximum size of all variables.
const BYTES_MAX: usize = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct Variables {
    /// Those of the sandbox, including the base image's.
    inherited: BTreeMap<String, String>,
    /// Those that the build has set.
    own: BTreeMap<String, String>,
}

impl Variables {
    /// Parses a process's environment.
    pub(super) fn inherit(environment: &str) -> Self {
        let pairs = environment.split('\0').filter_map(|pair| pair.split_once('='));
        let inherited = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { inherited, own: BTreeMap::new() }
    }

    /// Returns a variable's value, which is empty if it is not set.
    pub(super) fn get(&self, name: &str) -> &str {
        self.own.get(name).or_else(|| self.inherited.get(name)).map_or("", String::as_str)
    }

    pub(super) fn set(&mut self, name: &str, value: String) -> Result<()> {
        self.own.insert(name.to_owned(), value);
        let bytes: usize = self.own.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > BYTES_MAX {
            return Err(Error::invalid(format!("the variables exceed {} KiB", BYTES_MAX >> 10)));
        }
        Ok(())
    }

    /// Returns the variables that the build has set, as `NAME=value`.
    pub(super) fn pairs(&self) -> impl Iterator<Item = String> {
        self.own.iter().map(|(name, value)| format!("{name}={value}"))
    }

    pub(super) fn expand(&self, text: &str) -> Result<String> {
        let expanded = expand_str(text, Dialect::Template, TEXT_MAX, &mut |reference| {
            self.own.get(reference.name).or_else(|| self.inherited.get(reference.name)).cloned()
        });
        expanded.map_err(|problem| {
            Error::invalid(match problem {
                Problem::Syntax => {
                    "a `${` has no closing brace, or is nested too deeply".to_owned()
                }
                Problem::Required(name) => format!("the variable {name} is required: set it first"),
                Problem::TooLong => format!("a value exceeds {} KiB", TEXT_MAX >> 10),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_expand_as_in_the_shell() {
        let atoms = ["", "x", "é:", "$A", "${A}", "$EMPTY", "${UNSET}", "$A_", "/"];
        let mut texts: Vec<String> = atoms.map(str::to_owned).to_vec();
        for word in atoms.iter().flat_map(|first| atoms.map(|second| format!("{first}{second}"))) {
            for operator in ["A:-", "A:+", "EMPTY:-", "UNSET:+", "EMPTY-", "UNSET-", "EMPTY+"] {
                texts.push(format!("{word}${{{operator}{word}${{A:+{word}}}}}}}"));
            }
        }
        let script: String = texts.iter().map(|text| format!("echo \"{text}\"\n")).collect();
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", &script]).env_clear().envs([("A", "a $A"), ("EMPTY", "")]);
        let expected = String::from_utf8(shell.output().unwrap().stdout).unwrap();
        let variables = Variables::inherit("A=a $A\0EMPTY=\0");
        let expanded: Vec<_> = texts.iter().map(|text| variables.expand(text).unwrap()).collect();
        assert_eq!(expanded, expected.lines().collect::<Vec<_>>());
    }

    #[test]
    fn other_text_stays_and_growth_is_bounded() {
        let mut variables = Variables::inherit("A=a");
        let text = "$(id) `id` \\ \" $1 $ ${A%a} ${} }$";
        assert_eq!(variables.expand(text).unwrap(), text);
        assert!(variables.expand("${A:-").is_err());
        assert!(variables.expand(&"${A:-".repeat(10_000)).is_err());
        let doubled = (0..20).try_for_each(|_| variables.set("A", variables.expand("$A$A")?));
        assert!(doubled.is_err());
    }
}
