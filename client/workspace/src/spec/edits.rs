//! Finds the edits of `towline.toml` that an existing sandbox does not satisfy.
//!
//! Performs no IO. Only keys that differ from the last applied file count, because a flag, `tow
//! resize` or `tow timeout` may have given the sandbox values that differ from an unedited file.

use towline_proto::{limits, v1};
use towline_sdk::{disks, gpus, human, storage, views};

use super::{LOCAL, SpecOptions};
use crate::error::Result;
use crate::folder::{FolderConfig, ShapeConfig};

/// The control plane's default for `shape.disk`.
pub(crate) const DISK_DEFAULT_MIB: u64 = 20 << 10;

/// An edit that a sandbox does not satisfy.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mismatch {
    /// The key in the file.
    pub(crate) key: String,
    /// The sandbox's value.
    pub(crate) actual: String,
    /// The file's value; `None` if the key was removed.
    pub(crate) wanted: Option<String>,
    /// Whether a flag of this command takes precedence over the key.
    pub(crate) is_overridden: bool,
}

/// A key that is part of a sandbox's spec. Values are formatted for display.
struct Key {
    name: &'static str,
    in_file: Option<String>,
    actual: String,
    default: String,
    is_overridden: bool,
}

/// Lists the edits from `applied` to `now` that `spec` does not satisfy.
pub(crate) fn mismatches(
    applied: &FolderConfig,
    now: &FolderConfig,
    spec: &v1::SandboxSpec,
    flags: &SpecOptions,
) -> Result<Vec<Mismatch>> {
    let mut mismatches = Vec::new();
    for (before, key) in keys(applied, spec, flags)?.into_iter().zip(keys(now, spec, flags)?) {
        let is_unsatisfied = match (&before.in_file, &key.in_file) {
            (before, now) if before == now => false,
            (_, Some(wanted)) => *wanted != key.actual,
            // Removing a key that the sandbox did not follow changes nothing.
            (before, None) => before.as_ref() == Some(&key.actual) && key.actual != key.default,
        };
        if is_unsatisfied {
            mismatches.push(Mismatch {
                key: key.name.into(),
                actual: key.actual,
                wanted: key.in_file,
                is_overridden: key.is_overridden,
            });
        }
    }

    mismatches.extend(removed_variables(applied, now, spec));
    Ok(mismatches)
}

fn keys(config: &FolderConfig, spec: &v1::SandboxSpec, flags: &SpecOptions) -> Result<Vec<Key>> {
    // No `..`: a new key must be handled here. The ignored ones are applied with each command.
    let FolderConfig {
        image,
        build: _,
        packages: _,
        policy,
        isolation,
        shape: ShapeConfig { cpus, memory, disk },
        gpus,
        gpu_idle,
        timeout,
        idle: _,
        metadata,
        on_node_loss,
        checkpoint_every,
        disk_mounts,
        disks: _,
        pool,
        node_labels,
        priority,
        docker,
        env: _,
        ports: _,
        volumes: _,
        dependencies: _,
        services: _,
    } = config;

    // Turn the file into a spec, so that one function can format both its value and the sandbox's.
    let no_flags = SpecOptions::default();
    let mut file = v1::SandboxSpec {
        image: image
            .clone()
            .map(|name| v1::ImageRef { source: Some(v1::image_ref::Source::Oci(name)) }),
        policy: no_flags.policy(config)?,
        isolation: super::isolation::requested(None, config)?.into(),
        shape: Some(no_flags.shape(config)?),
        gpus: no_flags.gpus(config)?,
        gpu_idle_s: no_flags.gpu_idle_s(config)?,
        timeout_s: no_flags.timeout_s(config)?,
        on_node_loss: no_flags.on_node_loss(config)?.into(),
        pool: pool.clone().unwrap_or_default(),
        node_labels: node_labels.clone(),
        priority: no_flags.priority(config)?.into(),
        docker: no_flags.docker(config)?,
        metadata: metadata.clone(),
        ..v1::SandboxSpec::default()
    };
    no_flags.storage(config)?.apply(&mut file)?;

    let key = |name, is_set: bool, is_overridden, show: fn(&v1::SandboxSpec) -> String| Key {
        name,
        in_file: is_set.then(|| show(&file)),
        actual: show(spec),
        default: show(&v1::SandboxSpec::default()),
        is_overridden,
    };

    // An image with packages does not have the name of its base, which `Packages::mismatch` compares.
    let names_image = image.is_some() && !super::has_packages(spec);
    Ok(vec![
        key("policy", policy.is_some(), flags.policy.is_some(), |spec| or(&spec.policy, "public")),
        key("isolation", isolation.is_some(), false, |spec| {
            if spec.isolation() == v1::Isolation::Process { "process" } else { "vm" }.into()
        }),
        key("image", names_image, flags.explicit_image().is_some(), |spec| {
            or(&views::image_name(spec), LOCAL)
        }),
        key("shape.cpus", cpus.is_some(), flags.cpus.is_some(), |spec| {
            shape(spec).cpus.to_string()
        }),
        key("shape.memory", memory.is_some(), flags.memory.is_some(), |spec| {
            format!("{}m", shape(spec).memory_mib)
        }),
        key("shape.disk", disk.is_some(), flags.disk.is_some(), |spec| {
            format!("{}m", shape(spec).disk_mib)
        }),
        key("gpus", gpus.is_some(), flags.gpus.is_some(), |spec| gpus::format(spec.gpus.as_ref())),
        key(
            "gpu_idle",
            gpu_idle.is_some() && spec.gpus.is_some(),
            flags.gpu_idle.is_some(),
            |spec| human::timeout(spec.gpu_idle_s),
        ),
        key("timeout", timeout.is_some(), flags.timeout.is_some(), |spec| {
            human::timeout(spec.timeout_s)
        }),
        key("on_node_loss", on_node_loss.is_some(), flags.on_node_loss.is_some(), |spec| {
            views::on_node_loss(spec.on_node_loss()).into()
        }),
        key(
            "checkpoint_every",
            checkpoint_every.is_some(),
            flags.checkpoint_every.is_some(),
            |spec| human::timeout(spec.checkpoint_every_s()),
        ),
        key("disk_mounts", !disk_mounts.is_empty(), !flags.disk_mounts.is_empty(), |spec| {
            let mut mounts: Vec<_> = spec.all_mounts().map(disks::format_mount).collect();
            mounts.sort();
            or(&mounts.join(","), "(none)")
        }),
        key("metadata", !metadata.is_empty(), !flags.metadata.is_empty(), |spec| {
            let entries = spec.metadata.iter().map(|(key, value)| format!("{key}={value}"));
            or(&entries.collect::<Vec<_>>().join(","), "(none)")
        }),
        key("docker", docker.is_some(), flags.docker, |spec| spec.runs_docker().to_string()),
        key("pool", pool.is_some(), flags.pool.is_some(), |spec| or(&spec.pool, "(none)")),
        key("node_labels", !node_labels.is_empty(), !flags.node_label.is_empty(), |spec| {
            let mut labels = spec.node_labels.clone();
            labels.sort();
            labels.dedup();
            or(&labels.join(","), "(none)")
        }),
        key("priority", priority.is_some(), flags.priority.is_some(), |spec| {
            views::priority(spec.priority()).into()
        }),
    ])
}

fn or(value: &str, default: &str) -> String {
    human::printable(if value.is_empty() { default } else { value })
}

/// Returns the shape with defaults in place of zeros.
fn shape(spec: &v1::SandboxSpec) -> v1::Shape {
    let shape = spec.shape.unwrap_or_default();
    let disk_mib = storage::own_disk_mib(spec);
    v1::Shape {
        cpus: if shape.cpus == 0 { limits::CPUS_DEFAULT } else { shape.cpus },
        memory_mib: if shape.memory_mib == 0 {
            limits::MEMORY_DEFAULT_MIB
        } else {
            shape.memory_mib
        },
        disk_mib: if disk_mib == 0 { DISK_DEFAULT_MIB } else { disk_mib },
        ..shape
    }
}

/// Returns the variables that the sandbox got from `[env]` at its creation and that the file no
/// longer has. A command can override such a variable, but not unset it.
fn removed_variables(
    applied: &FolderConfig,
    now: &FolderConfig,
    spec: &v1::SandboxSpec,
) -> Vec<Mismatch> {
    // With a local image, the first variable of each of these names came from this machine.
    let mut from_machine = match spec.user {
        Some(_) => [vec!["PATH"], crate::toolchains::locations()].concat(),
        None => Vec::new(),
    };
    // So did Jujutsu's identity, with any image.
    from_machine.extend(towline_sync::git::jujutsu::VARIABLES);

    let mut removed = Vec::new();
    for variable in &spec.env {
        let variable = String::from_utf8_lossy(variable);
        let (name, value) = variable.split_once('=').unwrap_or((&variable, ""));
        let is_machines = from_machine.contains(&name)
            && applied.env.get(name).is_none_or(|applied| applied != value);
        from_machine.retain(|other| *other != name);
        if !is_machines && !now.env.contains_key(name) {
            let key = format!("env.{}", human::printable(name));
            // The value may be a secret.
            removed.push(Mismatch {
                key,
                actual: "set".into(),
                wanted: None,
                is_overridden: false,
            });
        }
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each key with a non-default value and a second, different value.
    const LINES: [(&str, &str, &str); 14] = [
        ("metadata", "{ team = 'a' }", "{ team = 'b' }"),
        ("gpus", "'1'", "'L4:1'"),
        ("policy", "'none'", "'public'"),
        ("image", "'a:1'", "'a:2'"),
        ("shape.cpus", "1", "2"),
        ("shape.memory", "'1g'", "'3g'"),
        ("shape.disk", "'1g'", "'3g'"),
        ("timeout", "'1h'", "'2h'"),
        ("on_node_loss", "'replace'", "'wait'"),
        ("checkpoint_every", "'1m'", "'never'"),
        ("disk_mounts", "['a:/a', 'b:/b']", "['a:/a:clone', 'b:/b']"),
        ("pool", "'a'", "'b'"),
        ("node_labels", "['a=1', 'b=2']", "['a=1']"),
        ("priority", "'low'", "'normal'"),
    ];

    /// Returns the keys that are rejected if a sandbox is created with `flags` and the file is then
    /// edited.
    fn refused(flags: &SpecOptions, before: &str, after: &str) -> Vec<String> {
        let [before, after] = [before, after].map(|text| toml::from_str(text).unwrap());
        let spec = flags.to_spec(None, &before).unwrap();
        let found = mismatches(&before, &after, &spec, &SpecOptions::default()).unwrap();
        found.into_iter().map(|mismatch| mismatch.key).collect()
    }

    #[test]
    fn each_added_changed_or_removed_key_is_named() {
        let flags = SpecOptions::default();
        for (key, one, other) in LINES {
            let one = format!("{key} = {one}");
            let other = format!("{key} = {other}");
            for (before, after) in [("", one.as_str()), (&one, &other), (&one, "")] {
                assert_eq!(refused(&flags, before, after), [key], "`{before}` to `{after}`");
            }
            assert!(refused(&flags, &one, &one).is_empty(), "{key}");
        }
    }

    #[test]
    fn an_edit_that_the_sandbox_satisfies_is_accepted() {
        let flags = SpecOptions::default();
        assert!(refused(&flags, "shape.memory = '1g'", "shape.memory = '1024m'").is_empty());
        assert!(refused(&flags, "policy = 'public'", "image = 'local'").is_empty());
    }

    #[test]
    fn a_flag_that_overrode_the_file_holds_until_its_key_is_edited() {
        let flags = SpecOptions { cpus: Some(3), ..SpecOptions::default() };
        for after in ["shape.cpus = 1", "shape.cpus = 1\nenv.A = 'b'", "shape.cpus = 3", ""] {
            assert!(refused(&flags, "shape.cpus = 1", after).is_empty(), "{after}");
        }
        assert_eq!(refused(&flags, "shape.cpus = 1", "shape.cpus = 2"), ["shape.cpus"]);
    }

    #[test]
    fn requiring_a_microvm_is_refused_only_by_a_process_sandbox() {
        let process = SpecOptions { isolation: Some(v1::Isolation::Process), ..Default::default() };
        assert_eq!(refused(&process, "", "isolation = 'vm'"), ["isolation"]);

        let flags = SpecOptions::default();
        assert!(refused(&flags, "", "isolation = 'vm'").is_empty());
        assert!(refused(&flags, "isolation = 'vm'", "").is_empty());
    }

    #[test]
    fn the_gpu_idle_time_counts_only_with_gpus() {
        let flags = SpecOptions::default();
        assert!(refused(&flags, "", "gpu_idle = '1h'").is_empty());
        assert_eq!(refused(&flags, "gpus = '1'", "gpus = '1'\ngpu_idle = '1h'"), ["gpu_idle"]);
    }

    #[test]
    fn only_removed_variables_are_refused() {
        let flags = SpecOptions::default();
        assert!(refused(&flags, "env.A = '1'", "env.A = '2'\nenv.B = '3'").is_empty());
        assert_eq!(refused(&flags, "env.A = '1'\nenv.B = '2'", "env.B = '2'"), ["env.A"]);
        assert_eq!(refused(&flags, "env.PATH = '/opt'", ""), ["env.PATH"]);
    }
}
