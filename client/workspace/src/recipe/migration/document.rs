//! A Dockerfile as stages and steps that can be edited. Unchanged steps keep their exact text.

use std::collections::BTreeMap;

use super::{find_word, replace};
use crate::recipe::dockerfile::{self, Instruction};
use crate::recipe::variables::expand;

const BYTE_ORDER_MARK: &str = "\u{feff}";

/// An instruction with its text.
#[derive(Debug, Clone)]
pub(super) struct Step {
    /// The comments and empty lines before it.
    pub(super) comments: String,
    /// Its lines with their endings, and those of its here-documents.
    pub(super) text: String,
    /// Its line is that in the original file, or 0 for a new step.
    pub(super) instruction: Instruction,
}

/// A `FROM` and the steps after it.
#[derive(Debug, Clone)]
pub(super) struct Stage {
    pub(super) from: Step,
    /// The image or the stage that it started from in the original file, without variables.
    pub(super) image: String,
    /// The position of that stage.
    pub(super) parent: Option<usize>,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug, Clone)]
pub(super) struct Document {
    has_mark: bool,
    has_crlf: bool,
    /// The arguments before the first stage.
    preamble: Vec<Step>,
    pub(super) stages: Vec<Stage>,
    /// The text after the last step.
    trailer: String,
}

impl Step {
    /// Creates a step from text whose lines end with `\n`, except for the last.
    pub(super) fn new(text: &str) -> Self {
        let instruction = Instruction::default();
        let mut step = Self { comments: String::new(), text: String::new(), instruction };
        step.set_text(format!("{text}\n"));
        step
    }

    pub(super) fn is(&self, verb: &str) -> bool {
        self.instruction.verb == verb
    }

    /// Returns whether the rules have added the step.
    pub(super) fn is_new(&self) -> bool {
        self.instruction.line == 0
    }

    pub(super) fn rest(&self) -> &str {
        self.instruction.rest.trim()
    }

    pub(super) fn set_text(&mut self, text: String) {
        let parsed = dockerfile::instructions(&text).into_iter().next().unwrap_or_default();
        self.instruction.verb = parsed.verb;
        self.instruction.rest = parsed.rest;
        self.text = text;
    }

    /// Replaces everything after the keyword.
    pub(super) fn set_rest(&mut self, rest: &str) {
        let ending = &self.text[self.text.trim_end_matches(['\r', '\n']).len()..];
        self.set_text(format!("{} {rest}{ending}", self.instruction.verb));
    }
}

impl Stage {
    pub(super) fn name(&self) -> Option<&str> {
        self.from.instruction.words().1.get(2).copied()
    }

    /// Makes the stage start from another image. Fails if the old name spans lines.
    pub(super) fn set_image(&mut self, image: &str) -> Option<()> {
        let word = *self.from.instruction.words().1.first()?;
        let whole = Instruction { line: 1, last_line: usize::MAX, ..Instruction::default() };
        let (_, text) = replace(&self.from.text, &whole, word, image)?;
        self.from.set_text(text);
        Some(())
    }

    pub(super) fn set_name(&mut self, name: &str) {
        let text = self.from.text.trim_end();
        let ending = &self.from.text[text.len()..];
        let renamed = match self.name().and_then(|old| text.strip_suffix(old)) {
            Some(start) => format!("{start}{name}{ending}"),
            None => format!("{text} AS {name}{ending}"),
        };
        self.from.set_text(renamed);
    }

    /// Returns the last part of the image's repository, such as `python`, and the tag.
    pub(super) fn family(&self) -> (&str, &str) {
        let name = self.image.split('@').next().unwrap_or_default();
        let name = name.rsplit('/').next().unwrap_or_default();
        name.split_once(':').unwrap_or((name, ""))
    }
}

impl Document {
    pub(super) fn parse(text: &str, args: &BTreeMap<String, String>) -> Self {
        let has_mark = text.starts_with(BYTE_ORDER_MARK);
        let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
        let lines: Vec<&str> = text.split_inclusive('\n').collect();
        let all = dockerfile::instructions(text);
        let globals = dockerfile::globals(&all, args);

        let mut preamble = Vec::new();
        let mut stages = Vec::<Stage>::new();
        let mut taken = 0;
        for instruction in all {
            let start = (instruction.line - 1).clamp(taken, lines.len());
            let end = instruction.end_line.clamp(start, lines.len());
            if start == end {
                continue;
            }
            let comments = lines[taken..start].concat();
            let step = Step { comments, text: lines[start..end].concat(), instruction };
            taken = end;

            if !step.is("FROM") {
                stages.last_mut().map_or(&mut preamble, |stage| &mut stage.steps).push(step);
                continue;
            }
            let word = step.instruction.words().1.first().copied().unwrap_or_default();
            let image = expand(word, &globals).unwrap_or_else(|| word.to_owned());
            let parent = position(&stages, &image);
            stages.push(Stage { from: step, image, parent, steps: Vec::new() });
        }

        let has_crlf = lines.first().is_some_and(|line| line.ends_with("\r\n"));
        Self { has_mark, has_crlf, preamble, stages, trailer: lines[taken..].concat() }
    }

    /// Returns the position of the stage with this name, or of the last stage.
    pub(super) fn target(&self, name: Option<&str>) -> Option<usize> {
        match name {
            Some(name) => position(&self.stages, name),
            None => self.stages.len().checked_sub(1),
        }
    }

    /// Returns the positions of a stage and of those that it continues, the earliest first.
    pub(super) fn chain(&self, last: usize) -> Vec<usize> {
        let mut chain: Vec<usize> =
            std::iter::successors(Some(last), |&stage| self.stages[stage].parent).collect();
        chain.reverse();
        chain
    }

    /// Returns the steps of these stages in their order.
    pub(super) fn steps<'a>(&'a self, stages: &'a [usize]) -> impl Iterator<Item = &'a Step> {
        stages.iter().flat_map(|&stage| &self.stages[stage].steps)
    }

    /// Returns the positions of a stage and of all that continue it.
    pub(super) fn with_descendants(&self, root: usize) -> Vec<usize> {
        let mut found = vec![root];
        for (index, stage) in self.stages.iter().enumerate() {
            if stage.parent.is_some_and(|parent| found.binary_search(&parent).is_ok()) {
                found.push(index);
            }
        }
        found
    }

    /// Returns `wanted`, or a variation of it, as a name that no stage or image has.
    pub(super) fn unused_name(&self, wanted: &str) -> String {
        let mut name = wanted.to_owned();
        while position(&self.stages, &name).is_some()
            || self.stages.iter().any(|stage| find_word(&stage.image, &name).is_some())
        {
            name = format!("app-{name}");
        }
        name
    }

    pub(super) fn render(&self) -> String {
        let stages = self.stages.iter().flat_map(|it| [&it.from].into_iter().chain(&it.steps));
        let ending = if self.has_crlf { "\r\n" } else { "\n" };

        let mut text = String::new();
        for step in self.preamble.iter().chain(stages) {
            // The last line of the original may lack its ending.
            if !text.is_empty() && !text.ends_with('\n') {
                text.push_str(ending);
            }

            let own = [step.comments.as_str(), &step.text].concat();
            if step.is_new() {
                text.push_str(&own.replace("\r\n", "\n").replace('\n', ending));
            } else {
                text.push_str(&own);
            }
        }
        [if self.has_mark { BYTE_ORDER_MARK } else { "" }, &text, &self.trailer].concat()
    }
}

fn position(stages: &[Stage], name: &str) -> Option<usize> {
    stages.iter().rposition(|stage| stage.name().is_some_and(|own| own.eq_ignore_ascii_case(name)))
}
