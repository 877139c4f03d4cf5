//! Scans a save for secrets, in the changed files and in the settings that the request changes. The
//! base image is not scanned, and findings in [published](super::published) files do not count.

#[cfg(test)]
mod corpus;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use serde_json::{Value, json};

use super::files::{Files, Key, Location, key};
use super::managed::{self, Managed};
use super::published::{Content, Digests, Published, is_in, is_unpacked_source};
use super::pyc::{self, Stamp};
use super::{Allowed, SaveError, SaveRequest, ScanTerms, Settings};
use crate::secrets::{FileScan, Finding, scan_text};

/// Maximum number of findings reported. Further ones appear once these are resolved.
const FINDINGS_MAX: usize = 500;
/// Maximum number of findings that wait for evidence. Further ones count at once.
const WAITING_MAX: usize = 20_000;
/// Maximum number of further names of a file with findings.
const LINKS_MAX: usize = 4;
/// The reason with which an image records a finding that no path has allowed.
const ACCEPTED: &str = "accepted by a template build";

/// The scan of one image.
#[derive(Default)]
pub(super) struct Scan {
    allowed: Vec<Allowed>,
    accepts_findings: bool,
    managed: Managed,
    /// The current file's path, scan and content.
    file: Option<(Vec<u8>, FileScan, Content)>,
    published: Published,
    /// The digests of Python sources, by the key of their path.
    sources: HashMap<Key, Digests>,
    /// Files with findings. The evidence that a file is published may come after it.
    suspects: Vec<Suspect>,
    /// The names of the suspects that have several, by the key of the first.
    links: HashMap<Key, Vec<Vec<u8>>>,
    waiting: usize,
    refused: Vec<Finding>,
    accepted: Vec<Finding>,
    more: bool,
}

/// A file with findings.
struct Suspect {
    /// The path, without a leading slash.
    path: Vec<u8>,
    findings: Vec<Finding>,
    digests: Option<Digests>,
    /// Whether it is bytecode to which nothing was appended.
    is_compiled: bool,
    stamp: Option<Stamp>,
}

impl Scan {
    pub(super) fn new(allowed: Vec<Allowed>) -> Self {
        Self { allowed, published: Published::known(), ..Self::default() }
    }

    pub(super) fn with_terms(self, terms: &ScanTerms) -> Self {
        Self {
            accepts_findings: terms.accepts_findings,
            managed: Managed::new(&terms.managed),
            ..self
        }
    }

    /// Notes that the absolute `path` is a hard link to an earlier file, whose path is relative.
    pub(super) fn link(&mut self, path: Vec<u8>, target: &[u8]) {
        self.end_of_file();
        if let Some(links) =
            self.links.get_mut(&key(target)).filter(|links| links.len() < LINKS_MAX)
        {
            links.push(path);
        }
    }

    /// Starts the file at an absolute path. The previous file's content is complete.
    pub(super) fn file(&mut self, path: &[u8]) {
        self.end_of_file();
        self.file = Some((path.to_vec(), FileScan::new(path), Content::default()));
    }

    pub(super) fn data(&mut self, bytes: &[u8]) {
        if let Some((_, scan, content)) = &mut self.file {
            scan.data(bytes);
            self.managed.data(bytes);
            content.data(bytes);
        }
    }

    pub(super) fn zeros(&mut self, len: u64) {
        if let Some((_, scan, content)) = &mut self.file {
            scan.zeros(len);
            content.zeros(len);
        }
    }

    fn end_of_file(&mut self) {
        let Some((path, scan, content)) = self.file.take() else { return };
        let bytes = content.bytes().unwrap_or_default();
        self.published.read(&path, bytes);
        self.report_managed(&path);

        // Whether bytecode is public depends on its source, so remember the digests of all sources.
        let path = path.strip_prefix(b"/").unwrap_or(&path);
        if pyc::is_source(path) {
            self.sources.extend(content.digests().map(|digests| (key(path), digests)));
        }

        let findings = scan.finish();
        self.waiting += findings.len();
        if findings.is_empty() || self.waiting > WAITING_MAX {
            return self.report(findings);
        }

        // Postpone the verdict, because the evidence that the file is published may still come.
        self.published.read_suspect(path, bytes);
        self.links.insert(key(path), Vec::new());
        self.suspects.push(Suspect {
            path: path.to_vec(),
            findings,
            digests: content.digests(),
            is_compiled: pyc::is_bytecode(path) && pyc::is_complete(bytes),
            stamp: Stamp::parse(bytes),
        });
    }

    /// Returns whether a file is published, or compiled from a source that exposes nothing new.
    fn is_public(&self, suspect: &Suspect, files: &Files) -> bool {
        if self.is_published(suspect.digests.as_ref()) || is_unpacked_source(&suspect.path) {
            return true;
        }
        if !suspect.is_compiled {
            return false;
        }

        match files.source_of(&suspect.path) {
            Some(Location::Changed(source)) => {
                suspect.stamp.is_none_or(|stamp| stamp.has_size(source.size))
                    && self.is_published(self.sources.get(&source.first))
            }
            Some(Location::Base(_)) => true,
            None => false,
        }
    }

    fn is_published(&self, digests: Option<&Digests>) -> bool {
        digests.is_some_and(|digests| self.published.contains(digests))
    }

    /// Reports the findings for which no evidence has come.
    fn judge(&mut self, files: &Files) {
        self.end_of_file();
        for suspect in std::mem::take(&mut self.suspects) {
            if !self.is_public(&suspect, files) {
                let findings = self.under_best_name(suspect);
                self.report(findings);
            }
        }
    }

    /// Returns the findings of a file under an allowed name, or else under one that tells its package.
    fn under_best_name(&self, suspect: Suspect) -> Vec<Finding> {
        let first = [b"/", &suspect.path[..]].concat();
        let names = self.links.get(&key(&suspect.path)).into_iter().flatten().chain([&first]);
        let best = names.max_by_key(|name| {
            let has_package = is_in(name, "/node_modules/") || is_in(name, "/site-packages/");
            (covering(&self.allowed, name).is_some(), has_package)
        });

        let path = best.unwrap_or(&first);
        suspect
            .findings
            .into_iter()
            .map(|finding| Finding { path: path.clone(), ..finding })
            .collect()
    }

    /// Ends the search for managed values in a file or a setting.
    fn report_managed(&mut self, place: &[u8]) {
        if self.managed.finish() {
            self.report(vec![Finding { path: place.to_vec(), line: 0, rule: managed::RULE }]);
        }
    }

    fn report(&mut self, findings: Vec<Finding>) {
        for finding in findings {
            let is_allowed = covering(&self.allowed, &finding.path).is_some()
                || (self.accepts_findings && finding.rule != managed::RULE);
            let list = if is_allowed { &mut self.accepted } else { &mut self.refused };
            if list.len() < FINDINGS_MAX {
                list.push(finding);
            } else {
                self.more = true;
            }
        }
    }

    /// Finishes the scan. Returns the allowed findings, or an error if there are others.
    pub(super) fn finish(
        mut self,
        files: &Files,
        settings: &Settings,
    ) -> Result<Vec<Finding>, SaveError> {
        self.judge(files);

        // No path allows a finding in a setting.
        self.allowed.clear();
        for (place, text) in texts(settings) {
            self.managed.data(text.as_bytes());
            self.report_managed(place.as_bytes());
            self.report(scan_text(&place, &text));
        }

        if !self.refused.is_empty() {
            return Err(SaveError::Secrets { found: self.refused, more: self.more });
        }
        Ok(self.accepted)
    }
}

/// Returns each setting's flag and text.
fn texts(settings: &Settings) -> Vec<(String, String)> {
    let Settings { cmd, entrypoint, env, labels, message, .. } = settings;
    let mut texts = Vec::new();
    for (flag, list) in [("--cmd", cmd), ("--entrypoint", entrypoint)] {
        if let Some(list) = list {
            texts.push((flag.to_owned(), list.join(" ")));
        }
    }
    for (flag, pairs) in [("--env", env), ("--label", labels)] {
        for (name, value) in pairs {
            texts.push((format!("{flag} {name}"), format!("{name}={value}")));
        }
    }
    texts.push(("--message".to_owned(), message.clone()));
    texts
}

/// Returns the first allowed path that is `path` or one of its ancestors.
fn covering<'a>(allowed: &'a [Allowed], path: &[u8]) -> Option<&'a Allowed> {
    let path = path.strip_prefix(b"/").unwrap_or(path);
    allowed.iter().find(|allowed| {
        let rest = path.strip_prefix(&allowed.path[..]);
        rest.is_some_and(|rest| {
            rest.is_empty() || allowed.path.is_empty() || rest.starts_with(b"/")
        })
    })
}

/// Returns the sorted entries of the annotation that lists the allowed secrets.
pub(super) fn record(accepted: &[Finding], request: &SaveRequest) -> Vec<Value> {
    let mut record: Vec<_> = accepted
        .iter()
        .map(|finding| {
            let reason =
                covering(&request.allowed, &finding.path).map_or(ACCEPTED, |it| &it.reason);
            (String::from_utf8_lossy(&finding.path).into_owned(), finding.rule, reason)
        })
        .collect();
    record.sort_unstable();
    record.dedup();
    record
        .into_iter()
        .map(|(path, rule, reason)| json!({"path": path, "rule": rule, "reason": reason}))
        .collect()
}
