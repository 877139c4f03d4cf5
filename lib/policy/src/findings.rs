//! The classes of findings that the patch clock tells apart, and the way to fix a finding.

use towline_proto::v1::{self, ImageFinding, PackageOrigin, VulnerabilitySeverity as Severity};

/// The properties of a finding that decide how much time it gets. More urgent classes are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FindingClass {
    /// The vulnerability is known to be exploited.
    pub known_exploited: bool,
    /// The advisory's severity.
    pub severity: Severity,
    /// A version with a fix exists.
    pub has_fix: bool,
}

impl From<&ImageFinding> for FindingClass {
    fn from(finding: &ImageFinding) -> Self {
        Self {
            known_exploited: finding.known_exploited,
            severity: finding.severity(),
            has_fix: !finding.fixed_in.is_empty(),
        }
    }
}

impl From<&v1::OmittedFindings> for FindingClass {
    fn from(omitted: &v1::OmittedFindings) -> Self {
        Self {
            known_exploited: omitted.known_exploited,
            severity: omitted.severity(),
            has_fix: omitted.has_fix,
        }
    }
}

/// Returns the step that removes a finding from its image.
pub fn advise_on_finding(finding: &ImageFinding) -> String {
    let package = &finding.package;
    if finding.fixed_in.is_empty() {
        return format!(
            "no upgrade fixes it: remove {package} from the image, or accept the risk with \
             `ignore` in the policy or ceiling"
        );
    }

    match finding.origin() {
        PackageOrigin::Base => {
            "move the image to a patched base with `tow image rebase`, or rebuild it on one".into()
        }
        PackageOrigin::Installed => format!(
            "{package} was installed on top of the base: upgrade it with the system's package \
             manager, and save the image again"
        ),
        PackageOrigin::Application => {
            format!("upgrade {package} in the application's dependencies, and rebuild the image")
        }
        PackageOrigin::Compiler => {
            "compile the program with a patched version of its compiler, and rebuild the image"
                .into()
        }
        PackageOrigin::Unspecified => format!("upgrade {package} in the image"),
    }
}

/// Returns an origin's name in JSON, unless it is unknown.
pub fn origin_name(origin: PackageOrigin) -> Option<&'static str> {
    match origin {
        PackageOrigin::Base => Some("base"),
        PackageOrigin::Installed => Some("installed"),
        PackageOrigin::Application => Some("application"),
        PackageOrigin::Compiler => Some("compiler"),
        PackageOrigin::Unspecified => None,
    }
}
