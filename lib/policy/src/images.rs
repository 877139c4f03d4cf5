//! The `[images]` section: the requirements for a sandbox's image, and the patch clock.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use toml::Spanned;
use towline_proto::v1::VulnerabilitySeverity as Severity;

use crate::patch_clock::PatchClock;

/// Maximum number of entries in each list.
const LIST_MAX: usize = 1000;
/// Maximum length of an advisory's id.
const ID_MAX: usize = 128;
/// The longest deadline, and the greatest age of a database.
const DURATION_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);
/// The base64 of every P-256 public key starts with these characters, and has this length.
const KEY_PREFIX: &str = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE";
const KEY_LENGTH: usize = 124;

/// A condition that an image must meet before a sandbox starts from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requirement {
    /// A trusted key has signed the image.
    Signature,
    /// A trusted key has signed an SBOM of the image.
    Sbom,
    /// A recent scan of the image has no overdue finding.
    NoOverdue,
    /// Commands run as a user other than root by default.
    NonRoot,
}

impl Requirement {
    /// Returns the requirement's name in a document.
    pub fn name(self) -> &'static str {
        match self {
            Self::Signature => "signature",
            Self::Sbom => "sbom",
            Self::NoOverdue => "no-overdue",
            Self::NonRoot => "non-root",
        }
    }

    fn parse(text: &str) -> Result<Self, ImagesError> {
        let all = [Self::Signature, Self::Sbom, Self::NoOverdue, Self::NonRoot];
        let requirement = all.into_iter().find(|requirement| requirement.name() == text);
        requirement.ok_or_else(|| ImagesError::Requirement(crate::excerpt(text)))
    }
}

/// A source of trusted keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Signer {
    /// The current key of the sandbox's project.
    Project,
    /// The current key for shared images, with which only operators sign.
    Shared,
    /// A public key in PEM format.
    Key(String),
}

impl Signer {
    fn parse(text: &str) -> Result<Self, ImagesError> {
        let body = text.trim().strip_prefix("-----BEGIN PUBLIC KEY-----");
        let body = body.and_then(|rest| rest.strip_suffix("-----END PUBLIC KEY-----"));
        let body: String = body.unwrap_or_default().split_whitespace().collect();
        let is_key = body.len() == KEY_LENGTH
            && body.starts_with(KEY_PREFIX)
            && body.strip_suffix("==").is_some_and(|digits| {
                digits.chars().all(|c| c.is_ascii_alphanumeric() || c == '+' || c == '/')
            });

        match text {
            "project" => Ok(Self::Project),
            "shared" => Ok(Self::Shared),
            _ if is_key => Ok(Self::Key(text.to_owned())),
            _ if text.contains("PRIVATE KEY") => Err(ImagesError::PrivateKey),
            _ => Err(ImagesError::Signer),
        }
    }
}

/// The image rules of one document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageRules {
    /// The conditions for admission.
    pub require: BTreeSet<Requirement>,
    /// The keys whose signatures and SBOMs count.
    pub signers: Vec<Signer>,
    /// The patch clock.
    pub clock: PatchClock,
}

impl Default for ImageRules {
    fn default() -> Self {
        let signers = vec![Signer::Project, Signer::Shared];
        Self { require: BTreeSet::new(), signers, clock: PatchClock::default() }
    }
}

/// The reason why a value of the section is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ImagesError {
    #[error("unknown requirement `{0}` (known: signature, sbom, no-overdue, non-root)")]
    Requirement(String),
    #[error(
        "a signer is \"project\", \"shared\" or the text of one P-256 public key in PEM format"
    )]
    Signer,
    #[error("this is a private key: give the public key, such as the text of cosign.pub")]
    PrivateKey,
    #[error("no image could have a trusted signature: list a signer, or remove `signers`")]
    NoSigners,
    #[error("expected the id of one advisory, such as \"CVE-2030-1234\", without wildcards")]
    Advisory,
    #[error("expected a duration of at most 3650 days with a unit, such as \"7d\" or \"48h\"")]
    Duration,
    #[error("the list has more than {LIST_MAX} entries")]
    Long,
}

type Text = Spanned<String>;
/// A mistake and its byte offset.
type Located = (usize, ImagesError);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "the table `[images]`")]
pub(crate) struct ImagesText {
    require: Vec<Text>,
    signers: Option<Spanned<Vec<Text>>>,
    deadlines: DeadlinesText,
    database_max_age: Option<Text>,
    ignore: Vec<Text>,
    ignore_unfixed: bool,
    count_from_fix: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "the table `[images.deadlines]`")]
struct DeadlinesText {
    critical: Option<Text>,
    high: Option<Text>,
    medium: Option<Text>,
    low: Option<Text>,
    exploited: Option<Text>,
}

/// Returns whether a valid document has a key about known exploitation or the dates of fixes, which
/// earlier releases cannot read.
#[doc(hidden)] // internal
pub fn uses_advisory_details(text: &str) -> bool {
    #[derive(Deserialize)]
    struct Outline {
        images: ImagesText,
    }

    // A quoted key can be spelt with escapes.
    let may_use = ["exploited", "count_from_fix", "\\"].iter().any(|word| text.contains(word));
    may_use
        && toml::from_str::<Outline>(crate::document::without_bom(text))
            .is_ok_and(|outline| outline.images.uses_advisory_details())
}

impl ImagesText {
    /// Returns the deadlines and the greatest age of the database.
    pub(crate) fn ages(&self) -> [&Option<Text>; 6] {
        let DeadlinesText { critical, high, medium, low, exploited } = &self.deadlines;
        [critical, high, medium, low, exploited, &self.database_max_age]
    }

    pub(crate) fn uses_advisory_details(&self) -> bool {
        self.deadlines.exploited.is_some() || self.count_from_fix.is_some()
    }

    pub(crate) fn build(self) -> Result<ImageRules, Located> {
        let mut rules = ImageRules::default();
        rules.require.extend(list(&self.require, Requirement::parse)?);
        if let Some(signers) = self.signers {
            rules.signers = list(signers.get_ref(), Signer::parse)?;
            if rules.signers.is_empty() {
                return Err((signers.span().start, ImagesError::NoSigners));
            }
        }

        let DeadlinesText { critical, high, medium, low, exploited } = self.deadlines;
        let severities = [Severity::Critical, Severity::High, Severity::Medium, Severity::Low];
        for (severity, text) in severities.into_iter().zip([critical, high, medium, low]) {
            if let Some(text) = text {
                rules.clock.deadlines.insert(severity, at(&text, duration)?);
            }
        }

        rules.clock.exploited = exploited.map(|text| at(&text, duration)).transpose()?;
        rules.clock.count_from_fix = self.count_from_fix.unwrap_or_default();
        rules.clock.database_max_age =
            self.database_max_age.map(|text| at(&text, duration)).transpose()?;
        rules.clock.ignore.extend(list(&self.ignore, advisory)?);
        rules.clock.ignore_unfixed = self.ignore_unfixed;
        Ok(rules)
    }
}

fn at<T>(text: &Text, parse: fn(&str) -> Result<T, ImagesError>) -> Result<T, Located> {
    parse(text.get_ref()).map_err(|error| (text.span().start, error))
}

fn list<T>(texts: &[Text], parse: fn(&str) -> Result<T, ImagesError>) -> Result<Vec<T>, Located> {
    match texts.get(LIST_MAX) {
        Some(extra) => Err((extra.span().start, ImagesError::Long)),
        None => texts.iter().map(|text| at(text, parse)).collect(),
    }
}

fn duration(text: &str) -> Result<Duration, ImagesError> {
    let parsed = crate::spelling::stored_duration(text);
    parsed.filter(|duration| *duration <= DURATION_MAX).ok_or(ImagesError::Duration)
}

fn advisory(text: &str) -> Result<String, ImagesError> {
    let is_plain = text.chars().all(|c| c.is_ascii_graphic() && c != '*' && c != ',');
    let is_valid = is_plain && (1..=ID_MAX).contains(&text.len());
    if is_valid { Ok(text.to_owned()) } else { Err(ImagesError::Advisory) }
}
