//! The keys under which a project finds the results of earlier builds.
//!
//! The key of a step covers the base image, the build's network and secrets, and all steps so far. Its
//! result is the image `towline/build-cache/TEMPLATE:KEY`, which builds of other templates find too,
//! and which is deleted with that template. The result of a whole build has its key in its record.

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use towline_proto::storage::{BUILD_CACHE, template_of_cached_step};
use towline_proto::v1;
use towline_sdk::Client;

use super::plan::{Base, Plan};
use crate::e2b::error::Result;

/// Changing it discards all results, as a change to the effect of a step must.
const VERSION: u32 = 2;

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

/// Returns all that a build's key decides about its steps: what they can reach, and which secrets they
/// have. The secrets also decide whether the result may be saved.
pub(super) async fn rights_of(
    client: &Client,
    project: &str,
    scope: &v1::TokenScope,
) -> Result<Value> {
    let access = client.policy_access(project, &scope.policy).await?;
    let documents = [access.document, access.cluster_ceiling, access.project_ceiling];

    let mut allowed = scope.allow.clone();
    allowed.sort_unstable();

    // The time of its last change stands for a secret's value.
    let mut secrets = Vec::new();
    for name in &scope.secrets {
        let secret = client.admin().get::<v1::SecretSpec>(name).await?;
        secrets.push((name, secret.map(|secret| secret.status.updated_ms)));
    }
    secrets.sort_unstable();

    Ok(json!([access.policy, documents, allowed, secrets]))
}

impl Keys {
    pub(super) fn new(
        base_digest: &str,
        rights: &Value,
        plan: &Plan,
        refuses_secrets: bool,
    ) -> Self {
        let is_template = matches!(plan.base, Base::Template(_));
        let mut key = hex::encode(key_of(&json!([VERSION, base_digest, is_template, rights])));
        let mut steps = vec![key.clone()];
        for step in &plan.steps {
            key = hex::encode(key_of(&json!([key, step.identity])));
            steps.push(key.clone());
        }
        let result = key_of(&json!([key, plan.start, plan.ready, refuses_secrets]));
        Self { steps, result, forced: plan.forced }
    }

    /// Returns the name of the image after this many steps of a template's build.
    pub(super) fn name(&self, template: &str, steps: usize) -> String {
        format!("{BUILD_CACHE}/{template}:{}", self.tag(steps))
    }

    fn tag(&self, steps: usize) -> &str {
        &self.steps[steps][..32]
    }

    /// Returns the result of an identical build.
    pub(super) fn result<'a>(&self, images: &'a [v1::Image]) -> Option<&'a v1::Image> {
        if self.forced.is_some() {
            return None;
        }
        let results = images.iter().filter(|image| {
            !image.lost && image.build.iter().any(|build| build.key == self.result)
        });
        results.max_by_key(|image| image.created_ms)
    }

    /// Returns the cached point with the most steps. `own` is the last one that this build has saved.
    pub(super) fn latest(&self, images: &[v1::Image], own: Option<&Point>) -> Option<Point> {
        for steps in (1..self.steps.len()).rev() {
            let candidates = images.iter().filter(|image| {
                !image.lost
                    && template_of_cached_step(&image.name).is_some()
                    && image.name.ends_with(self.tag(steps))
            });
            let Some(newest) = candidates.max_by_key(|image| image.created_ms) else { continue };

            // A forced step must run again, unless this very build has already run it.
            let point = Point { steps, digest: newest.digest.clone() };
            if self.forced.is_none_or(|forced| steps <= forced) || own == Some(&point) {
                return Some(point);
            }
        }
        None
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
            &Value::Null,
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
            [1, 2, 3]
                .map(|steps| v1::Image { name: first.name("web", steps), ..Default::default() }),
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
