//! The keys under which a project finds the results of earlier builds.
//!
//! The key of a step covers the base image and all steps so far. Its result is the image
//! `towline/build-cache:KEY`. The result of a whole build has its key in its record.

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use towline_proto::v1;

use super::plan::{Base, Plan};
use super::records::STEPS;

/// Changing it discards all results, as a change to the effect of a step must.
const VERSION: u32 = 1;

/// An image in which the first steps of a build are done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Point {
    /// The number of those steps.
    pub(super) steps: usize,
    pub(super) digest: String,
}

pub(super) struct Keys {
    /// For each number of finished steps, from none.
    steps: Vec<String>,
    pub(super) result: Vec<u8>,
    /// The number of steps that may come from the cache. `None`: all, and so may the result.
    forced: Option<usize>,
}

fn key_of(value: &Value) -> Vec<u8> {
    digest(&SHA256, value.to_string().as_bytes()).as_ref().to_vec()
}

impl Keys {
    pub(super) fn new(base_digest: &str, plan: &Plan, refuses_secrets: bool) -> Self {
        let is_template = matches!(plan.base, Base::Template(_));
        let mut key = hex::encode(key_of(&json!([VERSION, base_digest, is_template])));
        let mut steps = vec![key.clone()];
        for step in &plan.steps {
            key = hex::encode(key_of(&json!([key, step.identity])));
            steps.push(key.clone());
        }
        let result = key_of(&json!([key, plan.start, plan.ready, refuses_secrets]));
        Self { steps, result, forced: plan.forced }
    }

    /// Returns the name of the image after this many steps.
    pub(super) fn name(&self, steps: usize) -> String {
        format!("{STEPS}:{}", &self.steps[steps][..32])
    }

    /// Returns the result of an identical build.
    pub(super) fn result<'a>(&self, images: &'a [v1::Image]) -> Option<&'a v1::Image> {
        let has_key = |image: &&v1::Image| image.build.iter().any(|build| build.key == self.result);
        let results = images.iter().filter(has_key).filter(|image| !image.lost);
        results.max_by_key(|image| image.created_ms).filter(|_| self.forced.is_none())
    }

    /// Returns the cached point with the most steps. `own` is the last one that this build has saved.
    pub(super) fn latest(&self, images: &[v1::Image], own: Option<&Point>) -> Option<Point> {
        (1..self.steps.len()).rev().find_map(|steps| {
            let name = self.name(steps);
            let image = images.iter().find(|image| image.name == name && !image.lost)?;
            let point = Point { steps, digest: image.digest.clone() };
            let is_usable = self.forced.is_none_or(|forced| steps <= forced) || own == Some(&point);
            is_usable.then_some(point)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::uploads::{Budget, Uploads};
    use super::*;

    fn keys(base: &str, commands: &[&str]) -> Keys {
        let step = |command: &&str| json!({"type": "RUN", "args": [command.trim_end_matches('!')], "force": command.ends_with('!')});
        let request =
            json!({"fromTemplate": "base", "steps": commands.iter().map(step).collect::<Vec<_>>()});
        let uploads = Uploads::new(String::new(), Budget::default());
        Keys::new(
            base,
            &Plan::new(serde_json::from_value(request).unwrap(), &uploads).unwrap(),
            false,
        )
    }

    #[test]
    fn a_build_reuses_exactly_the_steps_before_its_first_change() {
        let first = keys("1", &["a", "b", "c"]);
        let build = Some(v1::TemplateBuild { key: first.result.clone(), ..Default::default() });
        let mut images = vec![v1::Image { build, ..Default::default() }];
        images.extend(
            [1, 2, 3].map(|steps| v1::Image { name: first.name(steps), ..Default::default() }),
        );
        let reused = |base, commands: &[&str]| {
            let keys = keys(base, commands);
            (
                keys.latest(&images, None).map_or(0, |point| point.steps),
                keys.result(&images).is_some(),
            )
        };
        assert_eq!(reused("1", &["a", "b", "c"]), (3, true));
        assert_eq!(reused("1", &["a", "b", "c", "d"]), (3, false));
        assert_eq!(reused("1", &["a", "x", "c"]), (1, false));
        assert_eq!(reused("1", &["a", "b!", "c"]), (1, false));
        assert_eq!(reused("2", &["a", "b", "c"]), (0, false));
    }
}
