//! Follows the variables, the working directory and the user through a Dockerfile's steps.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use towline_images::ImageConfig;

use super::document::Step;
use super::shell;
use crate::recipe::variables::{Variables, expand};

/// The state after some steps.
#[derive(Debug, Clone, Default)]
pub(super) struct Environment {
    /// The variables that the image's command sees.
    pub(super) variables: Variables,
    /// Those and the build arguments, which instructions see.
    pub(super) with_arguments: Variables,
    pub(super) workdir: PathBuf,
    /// The value of the last `USER`, or nothing.
    pub(super) user: String,
}

impl Environment {
    /// Applies `steps` to the settings of a base. `args` are the values of build arguments.
    pub(super) fn after<'a>(
        steps: impl Iterator<Item = &'a Step>,
        base: &ImageConfig,
        args: &BTreeMap<String, String>,
    ) -> Self {
        let workdir = Path::new("/").join(&*String::from_utf8_lossy(&base.workdir));
        let mut this = Self { workdir, ..Self::default() };
        for pair in &base.env {
            if let Some((name, value)) = String::from_utf8_lossy(pair).split_once('=') {
                this.variables.insert(name.to_owned(), Some(value.to_owned()));
            }
        }
        this.with_arguments = this.variables.clone();

        for step in steps {
            match step.instruction.verb.as_str() {
                "ENV" => this.apply_variables(step),
                "ARG" => this.apply_arguments(step, args),
                "WORKDIR" => this.workdir = this.workdir.join(this.expand(step.rest())),
                "USER" => this.user = this.expand(step.rest()),
                _ => {}
            }
        }
        this
    }

    /// Replaces the variables in a word of an instruction, as far as they are known.
    pub(super) fn expand(&self, word: &str) -> String {
        expand(word, &self.with_arguments).unwrap_or_else(|| word.to_owned())
    }

    /// Returns the value of a variable that the command sees.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name)?.as_deref()
    }

    /// Returns whether the steps leave the user as root.
    pub(super) fn is_root(&self) -> bool {
        is_root(&self.user)
    }

    fn apply_variables(&mut self, step: &Step) {
        // All values of one instruction see the variables as they were before it.
        let values: Vec<_> = declarations(step)
            .into_iter()
            .map(|(name, value)| (name, expand(value.unwrap_or_default(), &self.with_arguments)))
            .collect();
        for (name, value) in values {
            self.variables.insert(name.to_owned(), value.clone());
            self.with_arguments.insert(name.to_owned(), value);
        }
    }

    fn apply_arguments(&mut self, step: &Step, args: &BTreeMap<String, String>) {
        for (name, default) in declarations(step) {
            let value = args.get(name).cloned().or_else(|| expand(default?, &self.with_arguments));
            if !self.variables.contains_key(name) {
                self.with_arguments.insert(name.to_owned(), value);
            }
        }
    }
}

/// Returns whether `user[:group]` is root, or is not set.
pub(super) fn is_root(user: &str) -> bool {
    matches!(user.split(':').next(), Some("" | "0" | "root"))
}

/// Returns the names and the written values of an `ENV` or an `ARG`.
pub(super) fn declarations(step: &Step) -> Vec<(&str, Option<&str>)> {
    let rest = step.rest();
    if let Some((name, value)) = rest.split_once(char::is_whitespace)
        && step.is("ENV")
        && !name.contains('=')
    {
        return vec![(name, Some(value.trim()))];
    }

    let words = shell::commands(rest).into_iter().flat_map(|command| command.words);
    let words = words.map(|word| &rest[word.span]);
    words.map(|word| word.split_once('=').map_or((word, None), |it| (it.0, Some(it.1)))).collect()
}
