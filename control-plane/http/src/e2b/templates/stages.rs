//! Runs a build in stages. Each starts a sandbox of the caller from the latest cached step, and ends
//! when it has saved a further step or the result.
//!
//! Identical builds give their sandboxes the same name, so only one of them runs at a time, on all
//! members. Unless this member keeps renewing the timeout of a sandbox, the cluster removes it.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
use towline_proto::v1::{self, Desired};
use towline_sdk::human::{self, excerpt};
use towline_sdk::{Client, ErrorKind, Reason, images, sandboxes};

use super::builder::{Builder, failed};
use super::builds::Build;
use super::cache::{self, Keys, Point};
use super::log::Log;
use super::plan::{Base, Plan, Step};
use super::{names, records};
use crate::e2b::capacity;
use crate::e2b::error::{Error, Result};
use crate::e2b::request::Caller;
use crate::e2b::spec::apply_defaults;
use crate::error::ApiError;

const TIMEOUT_S: u64 = 30;
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Deadline for pulling the base image, and then for the rest of the build.
const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a build that waits tries to create its sandbox.
const WAIT_INTERVAL: Duration = Duration::from_millis(500);
/// Number of layers from which steps are no longer cached, which leaves room for derived images.
const LAYERS_MAX: u32 = 64;

/// A build whose base image is known.
struct Job<'a> {
    caller: &'a Caller,
    build: &'a Build,
    plan: &'a Plan,
    base: v1::Image,
    keys: Keys,
    refuses_secrets: bool,
    /// Whether steps are still cached. A build whose last step was evicted would repeat it forever.
    may_cache: bool,
    deadline: Instant,
}

/// The end of a stage.
enum Outcome {
    Cached(Point),
    /// An identical build has got further meanwhile.
    Overtaken,
    Built,
}

pub(super) async fn run(caller: &Caller, build: &Build, plan: &Plan) -> Result<()> {
    let client = caller.client();
    let base = timeout(BUILD_TIMEOUT, base_image(client, plan, &build.log)).await;
    let base = base.map_err(|_| too_late())??;

    let project = client.current_project().await?;
    let refuses_secrets = project.refuse_template_secrets;
    let rights = cache::rights_of(client, &project.name, &caller.scope().await?).await?;
    let keys = Keys::new(&base.digest, &rights, plan, refuses_secrets);

    let deadline = Instant::now() + BUILD_TIMEOUT;
    let mut job =
        Job { caller, build, plan, base, keys, refuses_secrets, may_cache: true, deadline };
    let mut own: Option<Point> = None;
    while Instant::now() < deadline {
        let images = client.list_images().await?;
        if let Some(result) = job.keys.result(&images) {
            build.log.begin("finalize", "Reusing the result of an identical build");
            return job.publish(&result.digest, result.bytes).await;
        }

        let from = job.keys.latest(&images, own.as_ref());
        // The step that this build has saved is gone, so the cache is too small to make progress.
        if own.as_ref().is_some_and(|own| from.as_ref().is_none_or(|from| from.steps < own.steps)) {
            job.may_cache = false;
        }

        let Some(sandbox) = job.create(from.as_ref()).await? else {
            sleep(WAIT_INTERVAL).await;
            continue;
        };
        match job.in_sandbox(&sandbox, from.as_ref(), own.as_ref()).await? {
            Outcome::Cached(point) => own = Some(point),
            Outcome::Overtaken => {}
            Outcome::Built => return Ok(()),
        }
    }
    Err(too_late())
}

fn too_late() -> Error {
    failed(format!("the build took over {}", human::duration(BUILD_TIMEOUT)))
}

impl Job<'_> {
    fn client(&self) -> &Client {
        self.caller.client()
    }

    /// Creates the sandbox of a stage. Returns `None` if the build has to wait.
    async fn create(&self, from: Option<&Point>) -> Result<Option<v1::Sandbox>> {
        // The name is derived from the build's cache key, so it acts as a lock: of several identical
        // builds, only one can have a sandbox at a time.
        let image = from.map_or(&self.base.digest, |point| &point.digest);
        let mut spec = v1::SandboxSpec {
            name: format!("build-{}", hex::encode(&self.keys.result[..8])),
            image: sandboxes::spec(image).image,
            timeout_s: TIMEOUT_S,
            remove_on_timeout: true,
            metadata: [("towline.build".to_owned(), self.build.id.clone())].into(),
            ..(*self.build.target.spec).clone()
        };
        apply_defaults(&mut spec, &self.caller.ingress.config);

        let error = match self.client().create_sandbox(spec.clone()).await {
            Ok(sandbox) => return Ok(Some(sandbox)),
            Err(error) => error,
        };

        // Three causes are temporary and make the build wait. Any other one fails it.
        if error.kind() == ErrorKind::Refused(Reason::AlreadyExists) {
            self.build.log.note("Waiting for an identical build");
        } else if from.is_some() && self.is_evicted(image).await? {
            self.build.log.note("A cached step has just been evicted");
        } else if capacity::is_full(self.client(), &error, &spec).await {
            self.build.log.note(&format!("Waiting for room: {}", Error::from(error)));
        } else {
            return Err(error.into());
        }
        Ok(None)
    }

    async fn is_evicted(&self, digest: &str) -> Result<bool> {
        Ok(self.client().list_images().await?.iter().all(|image| image.digest != digest))
    }

    /// Runs a stage, and removes its sandbox.
    async fn in_sandbox(
        &self,
        sandbox: &v1::Sandbox,
        from: Option<&Point>,
        own: Option<&Point>,
    ) -> Result<Outcome> {
        let client = self.client();
        let stage = async {
            // An identical build may have got further while this one waited for the sandbox's name.
            let images = client.list_images().await?;
            if self.keys.result(&images).is_some()
                || self.keys.latest(&images, own).as_ref() != from
            {
                return Ok(Outcome::Overtaken);
            }
            self.stage(sandbox, from.map_or(0, |point| point.steps), own).await
        };

        let outcome = tokio::select! {
            outcome = timeout_at(self.deadline, stage) => outcome.unwrap_or_else(|_| Err(too_late())),
            error = renew_timeout(client, sandbox) => Err(error),
        };

        // The next sandbox needs its name, or its place in the quota. If this fails, it times out.
        let removal = async {
            let deleting = client.set_desired(sandbox, Desired::Deleted).await?;
            client.wait_removed(&deleting, &()).await
        };
        let _ = timeout(REMOVE_TIMEOUT, removal).await;
        outcome
    }

    async fn stage(
        &self,
        sandbox: &v1::Sandbox,
        done: usize,
        own: Option<&Point>,
    ) -> Result<Outcome> {
        let Self { plan, build: Build { log, .. }, .. } = self;
        for (index, planned) in
            plan.steps[..done].iter().enumerate().skip(own.map_or(0, |point| point.steps))
        {
            let number = index + 1;
            log.begin(&number.to_string(), &format!("CACHED {}", planned.line));
        }

        let running = self.client().wait_running(sandbox, &()).await?;
        let transport = self.client().connect(&running).await?;
        let mut builder = Builder::new(transport, log, &self.base.digest);
        builder.prepare(&plan.base, &plan.steps[..done]).await?;

        // Run the remaining steps. The stage ends with the first one that gets cached.
        let has_commands = plan.start.is_some() || plan.ready.is_some();
        let mut may_cache = self.may_cache;
        let mut is_last_step_whole = false;
        for (index, planned) in plan.steps.iter().enumerate().skip(done) {
            let number = index + 1;
            log.begin(&number.to_string(), &planned.line);
            builder.apply(&planned.step).await?;

            if !may_cache
                || !matches!(planned.step, Step::Run { .. })
                || !builder.is_whole().await?
            {
                continue;
            }

            // If the result is nothing but the last step, it is saved once, below, and serves as both.
            is_last_step_whole = number == plan.steps.len() && !has_commands;
            if !is_last_step_whole {
                let saved = builder.save_step().await?;
                match self.cache(number, saved).await? {
                    Some(point) => return Ok(Outcome::Cached(point)),
                    None => may_cache = false,
                }
            }
        }

        builder.set_commands(plan)?;
        log.begin("finalize", "Saving the image");
        let saved = builder.save(!self.refuses_secrets).await?;
        // The trial follows the save, so that the image has none of its traces.
        if has_commands {
            log.begin("finalize", "Trying the start and ready commands");
            builder.try_start().await?;
        }

        self.publish(&saved.digest, saved.bytes).await?;
        if is_last_step_whole && saved.allowed.is_empty() && saved.with_temporary {
            self.cache(plan.steps.len(), Some(saved)).await?;
        }
        Ok(Outcome::Built)
    }

    /// Names the image after this many steps, if there is one and the cache has room for it.
    async fn cache(&self, steps: usize, saved: Option<v1::Saved>) -> Result<Option<Point>> {
        let Some(saved) = saved.filter(|saved| saved.layers < LAYERS_MAX) else { return Ok(None) };
        if !records::make_room(self.client(), saved.bytes).await? {
            return Ok(None);
        }
        let v1::Saved { digest, bytes, .. } = saved;
        let name = self.keys.name(&self.build.target.template, steps);
        match self.client().put_image(v1::Image { name, digest, bytes, ..Default::default() }).await
        {
            Ok(image) => Ok(Some(Point { steps, digest: image.digest })),
            Err(error) if error.kind() == ErrorKind::Refused(Reason::OverQuota) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn publish(&self, digest: &str, bytes: u64) -> Result<()> {
        let Build { id, target, log, .. } = self.build;
        let v1::Shape { cpus, memory_mib, .. } = target.spec.shape.unwrap_or_default();
        let ids = records::parse_id(id).into_iter().collect();
        let build =
            Some(v1::TemplateBuild { ids, cpus, memory_mib, key: self.keys.result.clone() });
        let source = v1::ImageSource::Saved.into();
        let image =
            v1::Image { digest: digest.to_owned(), bytes, build, source, ..Default::default() };
        records::put(self.client(), &target.template, &target.tags, &image).await?;
        log.begin("finalize", &format!("Built {} as {digest}", target.template));
        Ok(())
    }
}

/// Extends the sandbox's timeout until the cluster refuses, as it does once the token has ended.
async fn renew_timeout(client: &Client, sandbox: &v1::Sandbox) -> Error {
    loop {
        sleep(RENEW_INTERVAL).await;
        let renewed = client.set_ttl(sandbox, TIMEOUT_S).await.map_err(ApiError::from);
        if let Err(error) = renewed
            && !error.is_temporary()
        {
            return failed(format!("the build has lost its sandbox: {error}"));
        }
    }
}

/// Returns the image to start from, which it pulls if it is missing or the build skips the cache.
async fn base_image(client: &Client, plan: &Plan, log: &Log) -> Result<v1::Image> {
    let base = &plan.base;
    let (Base::Template(name) | Base::Image(name, _)) = base;
    log.begin("base", &format!("FROM {name}"));
    if let Some(image) = records::find(&client.list_images().await?, name) {
        // An image that was imported or saved under this name is not the registry's.
        let is_outdated = plan.forced == Some(0)
            && matches!(base, Base::Image(..))
            && image.source() == v1::ImageSource::Pulled
            && name.contains([':', '/'])
            && !name.starts_with("sha256:");
        if !is_outdated {
            return Ok(image.clone());
        }
    }

    let Base::Image(_, credentials) = base else { return Err(names::missing(name)) };
    // A bare word may be a template with a typing error, which anybody could have published.
    if !name.contains([':', '/']) || name.starts_with("sha256:") {
        return Err(Error::missing(format!(
            "the project has no image `{}`: to pull it, give its tag or its registry",
            excerpt(name)
        )));
    }

    log.begin("base", &format!("Pulling {name}"));
    let credentials = credentials.clone();
    let open = v1::ImagePullOpen { reference: name.clone(), credentials, insecure: false };
    let pulled = images::pull(&client.connect_image_store(None).await?, open, &()).await?;
    Ok(client.tag_image(name, &pulled).await?)
}
