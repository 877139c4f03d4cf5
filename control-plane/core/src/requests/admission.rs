//! Checks what a client asks for before it becomes a command: bounds, names, what this version does
//! not do. Left out: whether it fits (`placement`) and whether the name is free (the applier).

use prost::Message;
use towline_proto::labels;
use towline_proto::limits::SPEC_BYTES_MAX;
use towline_proto::v1::{self, Isolation, OnNodeLoss, Priority, SandboxSpec, image_ref::Source};

use crate::refusal::Refusal;
use crate::requests::names;
use crate::scheduler::gpus::{GPUS_MAX, WHOLE};
use crate::scheduler::placement::Want;

/// Bounds of a shape: what no machine has, or no guest can live on, is refused early.
const CPUS_MAX: u32 = 1024;
const MEMORY_MIB: std::ops::RangeInclusive<u64> = 128..=(16 << 20);
const DISK_MIB: std::ops::RangeInclusive<u64> = 256..=(64 << 20);
const PROCESSES: std::ops::RangeInclusive<u32> = 32..=4_000_000;
/// Longest path in a spec.
const PATH_MAX: usize = 4096;
/// Longest name or address of a git identity.
const GIT_TEXT_MAX: usize = 256;
/// Longest image name, user name or policy.
const TEXT_MAX: usize = 512;
/// Most groups of a user, as Linux bounds them.
const GROUPS_MAX: usize = 65536;
/// Longest `NAME=value` that Linux passes to a program (`MAX_ARG_STRLEN` less the NUL).
const ENV_ENTRY_MAX: usize = (128 << 10) - 1;
/// Linux counts a NUL and a pointer with each environment entry.
const ENV_ENTRY_OVERHEAD: usize = 9;
/// Size of the environment as Linux counts it. The other half of its limit is left for arguments.
const ENV_BYTES_MAX: usize = 1 << 20;
/// Longest name of a pool.
const POOL_MAX: usize = 63;
/// Most models of GPUs that one request allows, and the longest name of one.
const MODELS_MAX: usize = 16;
const MODEL_MAX: usize = 64;
/// Longest timeout; no sum of it and a time overflows.
const TIMEOUT_S_MAX: u64 = 10 * 365 * 24 * 3600;
/// Egress policies; the first is the default.
const POLICIES: [&str; 2] = ["public", "none"];
/// Length of an idempotency key.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 8..=64;

/// Checks an idempotency key.
pub(crate) fn check_key(key: &[u8]) -> Result<(), Refusal> {
    if KEY_BYTES.contains(&key.len()) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "the idempotency key has {} bytes: send {} to {} random ones, the same for each retry",
        key.len(),
        KEY_BYTES.start(),
        KEY_BYTES.end()
    )))
}

/// Checks a spec and writes down what it left unsaid, but for name and shape.
pub(crate) fn check_spec(spec: &mut SandboxSpec) -> Result<Want, Refusal> {
    if !spec.name.is_empty() {
        names::check(&spec.name)?;
    }
    check_policy(&mut spec.policy)?;
    check_isolation(spec)?;
    let local_image = check_image(spec.image.as_ref())?;
    check_on_node_loss(spec.on_node_loss, local_image)?;
    let shape = spec.shape.unwrap_or_default();
    check_shape(&shape)?;
    check_places(spec)?;
    check_env(&spec.env)?;
    check_timeout(spec.timeout_s)?;
    check_git(spec.git.as_ref())?;
    check_pool(&spec.pool)?;
    labels::check_all(&spec.node_labels).map_err(Refusal::invalid)?;
    check_gpus(spec.gpus.as_mut())?;
    if Priority::try_from(spec.priority).is_err() {
        return Err(Refusal::invalid("this priority is unknown to this version: upgrade it"));
    }
    check_size(spec)?;
    let want = Want::new(spec);
    // It says where the sandbox may be placed, and is not kept: older members would not keep it.
    if let Some(Source::Local(image)) = spec.image.as_mut().and_then(|it| it.source.as_mut()) {
        image.lent = false;
    }
    Ok(want)
}

/// Checks after how long a sandbox is to be stopped.
pub(crate) fn check_timeout(seconds: u64) -> Result<(), Refusal> {
    if seconds <= TIMEOUT_S_MAX {
        return Ok(());
    }
    Err(Refusal::invalid("a timeout is at most ten years: `never` is none at all"))
}

fn check_policy(policy: &mut String) -> Result<(), Refusal> {
    if policy.is_empty() {
        POLICIES[0].clone_into(policy);
    }
    if POLICIES.contains(&policy.as_str()) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "there is no policy `{}`: use `public` (the public internet; the default) or `none` (no \
         network)",
        shown(policy)
    )))
}

fn check_isolation(spec: &mut SandboxSpec) -> Result<(), Refusal> {
    match Isolation::try_from(spec.isolation) {
        Ok(Isolation::Unspecified | Isolation::Vm) => {
            spec.set_isolation(Isolation::Vm);
            Ok(())
        }
        // Which nodes allow it, placement sees by their drivers.
        Ok(Isolation::Process) => Ok(()),
        Err(_) => Err(Refusal::invalid("this isolation is unknown to this version: upgrade it")),
    }
}

fn check_image(image: Option<&v1::ImageRef>) -> Result<bool, Refusal> {
    match image.and_then(|image| image.source.as_ref()) {
        None => Err(Refusal::invalid("no image: name one with --image, or use --image local")),
        Some(Source::Oci(name)) if name.is_empty() || name.len() > TEXT_MAX => {
            Err(Refusal::invalid(format!("an image name has 1 to {TEXT_MAX} bytes")))
        }
        Some(Source::Oci(_)) => Ok(false),
        Some(Source::Local(local)) => {
            check_path("the home directory", &local.home)?;
            Ok(true)
        }
    }
}

fn check_pool(pool: &str) -> Result<(), Refusal> {
    let good = pool.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if good && pool.len() <= POOL_MAX {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "`{}` is no pool: one has up to {POOL_MAX} letters, digits, `-`, `_` or `.`",
        shown(pool)
    )))
}

fn check_gpus(gpus: Option<&mut v1::GpuRequest>) -> Result<(), Refusal> {
    let Some(gpus) = gpus else { return Ok(()) };
    let most = u32::try_from(GPUS_MAX).unwrap_or(u32::MAX);
    if gpus.count > most || gpus.share_milli > WHOLE.into() {
        return Err(Refusal::invalid(format!(
            "a sandbox has 1 to {most} GPUs, or 1 to {WHOLE} thousandths of one"
        )));
    }
    if gpus.count != 0 && gpus.share_milli != 0 {
        return Err(Refusal::invalid("ask for whole GPUs or for a share of one, not for both"));
    }
    if gpus.models.len() > MODELS_MAX || gpus.models.iter().any(|it| it.len() > MODEL_MAX) {
        return Err(Refusal::invalid(format!(
            "at most {MODELS_MAX} models of GPUs are named, with up to {MODEL_MAX} bytes each"
        )));
    }
    // All of one is one, and nothing said is one.
    if gpus.share_milli == WHOLE.into() || gpus.count == 0 && gpus.share_milli == 0 {
        (gpus.count, gpus.share_milli) = (1, 0);
    }
    Ok(())
}

fn check_on_node_loss(asked: i32, local_image: bool) -> Result<(), Refusal> {
    match OnNodeLoss::try_from(asked) {
        Ok(OnNodeLoss::Replace) if local_image => Err(Refusal::invalid(
            "with `--image local` it cannot be started anew on another node: name an image that \
             all nodes can have (`--image REF`), or leave `--on-node-loss replace` away",
        )),
        Ok(_) => Ok(()),
        Err(_) => Err(Refusal::invalid("what to do when its node is lost is unknown here")),
    }
}

/// Checks amounts; what is 0 was left out.
pub(crate) fn check_shape(shape: &v1::Shape) -> Result<(), Refusal> {
    let bad = |what: &str, range: String| {
        Err(Refusal::invalid(format!("{what} must be in {range}, or left out")))
    };
    if shape.cpus > CPUS_MAX {
        return bad("CPUs", format!("1 to {CPUS_MAX}"));
    }
    if shape.memory_mib != 0 && !MEMORY_MIB.contains(&shape.memory_mib) {
        return bad("memory", format!("{} MiB to {} MiB", MEMORY_MIB.start(), MEMORY_MIB.end()));
    }
    if shape.disk_mib != 0 && !DISK_MIB.contains(&shape.disk_mib) {
        return bad("disk", format!("{} MiB to {} MiB", DISK_MIB.start(), DISK_MIB.end()));
    }
    if shape.processes_max != 0 && !PROCESSES.contains(&shape.processes_max) {
        return bad("processes", format!("{} to {}", PROCESSES.start(), PROCESSES.end()));
    }
    Ok(())
}

fn check_places(spec: &SandboxSpec) -> Result<(), Refusal> {
    if let Some(folder) = &spec.folder {
        check_path("the folder", &folder.path)?;
    }
    let Some(user) = &spec.user else { return Ok(()) };
    if user.name.len() > TEXT_MAX || user.groups.len() > GROUPS_MAX {
        return Err(Refusal::invalid("the user has too long a name or too many groups"));
    }
    check_path("the user's home", &user.home)?;
    check_path("the user's shell", &user.shell)
}

/// Empty or absolute, without NUL, and no longer than Linux allows.
fn check_path(what: &str, path: &[u8]) -> Result<(), Refusal> {
    let absolute = path.is_empty() || path[0] == b'/';
    if absolute && path.len() <= PATH_MAX && !path.contains(&0) {
        return Ok(());
    }
    Err(Refusal::invalid(format!("{what} must be an absolute path of at most {PATH_MAX} bytes")))
}

/// Both go into a configuration file, a line each.
fn check_git(git: Option<&v1::GitIdentity>) -> Result<(), Refusal> {
    let texts = git.into_iter().flat_map(|git| [&git.name, &git.email]);
    for text in texts {
        if text.len() > GIT_TEXT_MAX || text.chars().any(char::is_control) {
            return Err(Refusal::invalid(format!(
                "the git identity's name and email have at most {GIT_TEXT_MAX} bytes and no \
                 control characters; see `git config user.name` and `git config user.email`"
            )));
        }
    }
    Ok(())
}

fn check_size(spec: &SandboxSpec) -> Result<(), Refusal> {
    let size = spec.encoded_len();
    if size <= SPEC_BYTES_MAX {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "the sandbox's settings have {size} bytes; the limit is {SPEC_BYTES_MAX}: use a smaller \
         environment or fewer groups"
    )))
}

fn check_env(env: &[Vec<u8>]) -> Result<(), Refusal> {
    let total: usize = env.iter().map(|entry| entry.len() + ENV_ENTRY_OVERHEAD).sum();
    if total > ENV_BYTES_MAX {
        return Err(Refusal::invalid(format!(
            "the environment has {total} bytes; the limit is {ENV_BYTES_MAX}: put large values in \
             files"
        )));
    }
    for entry in env {
        if entry.len() > ENV_ENTRY_MAX {
            let name = entry.split(|b| *b == b'=').next().unwrap_or_default();
            return Err(Refusal::invalid(format!(
                "environment variable `{}` has {} bytes; the limit is {ENV_ENTRY_MAX}: put the \
                 value in a file",
                shown(&String::from_utf8_lossy(name)),
                entry.len()
            )));
        }
        if entry.contains(&0) || entry.iter().position(|b| *b == b'=').is_none_or(|at| at == 0) {
            return Err(Refusal::invalid(format!(
                "environment entry `{}` is not NAME=value",
                shown(&String::from_utf8_lossy(entry))
            )));
        }
    }
    Ok(())
}

fn shown(text: &str) -> String {
    text.chars().take(80).flat_map(char::escape_debug).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn spec() -> SandboxSpec {
        let source = Some(Source::Oci("debian:12".into()));
        SandboxSpec { image: Some(v1::ImageRef { source }), ..Default::default() }
    }

    fn refused(change: impl FnOnce(&mut SandboxSpec)) -> String {
        let mut spec = spec();
        change(&mut spec);
        check_spec(&mut spec).unwrap_err().message
    }

    #[test]
    fn what_is_unsaid_is_written_down() {
        let mut spec = spec();
        check_spec(&mut spec).unwrap();
        assert_eq!(spec.policy, "public");
        spec.policy = "none".into();
        check_spec(&mut spec).unwrap();
        assert_eq!(spec.policy, "none");
        assert_eq!(spec.isolation(), Isolation::Vm);
    }

    #[test]
    fn refusals_say_what_to_change() {
        let policy = refused(|s| s.policy = "web".into());
        assert!(policy.contains("`public`") && policy.contains("`none`"), "{policy}");
        let mut spec = spec();
        spec.set_isolation(Isolation::Process);
        assert_eq!(check_spec(&mut spec).unwrap().isolation, Isolation::Process);
        assert!(refused(|s| s.image = None).contains("--image local"));
        assert!(refused(|s| s.name = "a/b".into()).contains("not a name"));
        assert!(refused(|s| s.env = vec![b"=x".to_vec()]).contains("NAME=value"));
        assert!(refused(|s| s.env = vec![b"x".to_vec()]).contains("NAME=value"));
        let tiny = v1::Shape { memory_mib: 1, ..Default::default() };
        assert!(refused(|s| s.shape = Some(tiny)).contains("128 MiB"));
        let folder = v1::Folder { path: b"a/b".to_vec(), ..Default::default() };
        assert!(refused(|s| s.folder = Some(folder)).contains("absolute"));
    }

    #[test]
    fn a_key_has_bounds() {
        assert!(check_key(b"").is_err());
        assert!(check_key(&[1; 16]).is_ok());
        assert!(check_key(&[1; 65]).is_err());
    }

    fn env(count: usize, len: usize) -> Vec<Vec<u8>> {
        (0..count).map(|n| format!("V{n}={}", "x".repeat(len)).into_bytes()).collect()
    }

    #[test]
    fn an_oversized_environment_is_refused_with_the_limit() {
        check_spec(&mut SandboxSpec { env: env(10, 100_000), ..spec() }).unwrap();
        let total = refused(|s| s.env = env(11, 100_000));
        assert!(total.contains("environment") && total.contains("limit is 1048576"), "{total}");
        let one = refused(|s| s.env = env(1, 140_000));
        assert!(one.contains("`V0`") && one.contains("limit is 131071"), "{one}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// The node agent's tests show that a spec of this size can be sent to a guest.
        #[test]
        fn an_admitted_spec_is_never_oversized(
            total in 0usize..2 << 20,
            len in prop_oneof![8usize..64, 1000usize..140_000],
            groups in prop_oneof![Just(0), 0usize..70_000],
        ) {
            let user = Some(v1::User { groups: vec![u32::MAX; groups], ..Default::default() });
            let mut spec = SandboxSpec { env: env(total / (len + 16), len), user, ..spec() };
            match check_spec(&mut spec) {
                Ok(_) => prop_assert!(spec.encoded_len() <= SPEC_BYTES_MAX),
                Err(refusal) => prop_assert!(refusal.message.len() < 300),
            }
        }
    }
}
