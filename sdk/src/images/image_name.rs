//! [`ImageName`]: the parts of an image's name, and the default tag.

use std::fmt;

const DEFAULT_TAG: &str = "latest";

/// An image's name, such as `registry.example:5000/team/web:2`. A name without a tag has the tag
/// `latest`, both in comparisons and when it is displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageName<'a> {
    repository: &'a str,
    tag: &'a str,
}

impl<'a> ImageName<'a> {
    /// Splits a name. It is not validated.
    pub fn new(name: &'a str) -> Self {
        // A colon before the last slash belongs to a registry's port.
        let parts = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        let (repository, tag) = parts.unwrap_or((name, DEFAULT_TAG));
        Self { repository, tag }
    }

    /// Returns the name without its tag.
    pub fn repository(self) -> &'a str {
        self.repository
    }

    /// Returns the tag.
    pub fn tag(self) -> &'a str {
        self.tag
    }

    /// Returns whether the control plane resolves a sandbox's image `wanted` to the name `stored`.
    /// It adds the default tag to `wanted`, but never removes it.
    pub fn resolves_to(wanted: &str, stored: &str) -> bool {
        wanted == stored || ImageName::new(wanted).to_string() == stored
    }
}

impl fmt::Display for ImageName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.repository, self.tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_no_tag() {
        assert_eq!(ImageName::new("a.example:5000/web").to_string(), "a.example:5000/web:latest");
        assert_eq!(ImageName::new("a.example:5000/web:2").repository(), "a.example:5000/web");
        assert_eq!(ImageName::new("web"), ImageName::new("web:latest"));
        assert!(ImageName::resolves_to("web", "web:latest"));
        assert!(!ImageName::resolves_to("web:latest", "web"));
    }
}
