//! The image requirements of a sandbox's policy and ceilings.

use super::Rules;
use crate::{ImageRules, Origin, PatchClock};

impl Rules {
    /// Returns the image rules of each document that requires anything, with the document's name for
    /// messages. An image must meet all of them.
    ///
    /// The ceilings share one patch clock. The policy's own settings apply only to its own
    /// requirements, so a user cannot loosen an operator's.
    pub fn image_rules(&self) -> Vec<(String, ImageRules)> {
        let mut ceilings_clock = PatchClock::default();
        for (_, ceiling) in &self.ceilings {
            ceilings_clock.merge(&ceiling.images.clock);
        }

        let requiring =
            self.documents().filter(|(_, document)| !document.images.require.is_empty());
        let complete = requiring.map(|(origin, document)| {
            let mut rules = document.images.clone();
            rules.clock.merge(&ceilings_clock);
            match origin {
                Origin::Policy => (format!("policy `{}`", self.name), rules),
                _ => (format!("the {}", origin.as_str()), rules),
            }
        });
        complete.collect()
    }
}
