//! Provides the images of the services that run beside the sandbox, and describes those services.

use towline_proto::services;
use towline_sdk::human;

use super::super::files::Files;
use super::super::image::{image_config, provide_image};
use super::super::layer::Layer;
use super::super::mounts::clean;
use super::super::services::Service;
use super::Project;
use crate::build::cached::{Builds, Role};
use crate::error::{Failure, Result};
use crate::recipe::generated::{Generated, literal};

/// Maximum number of a service's ports that the cluster accepts.
const PORTS_MAX: usize = 16;

impl Project {
    /// Returns the other services. `forwarded` has the ports of theirs that devcontainer.json forwards.
    /// The ports to publish are added to `main`, the layer of the main service.
    pub(crate) async fn provide_others(
        &self,
        forwarded: &[(String, u16)],
        main: &mut Layer,
        files: &Files,
        builds: Builds<'_>,
    ) -> Result<Vec<Service>> {
        let mut all = Vec::new();
        for other in &self.others {
            let shown = human::excerpt(&other.name);
            let name = services::name_of_label(&other.name.replace('.', "-")).ok_or_else(|| {
                Failure::usage(format!("the Compose service `{shown}`: {}", services::InvalidName))
            })?;
            let image = provide(other, files, builds, &mut main.lost).await?;

            // The service's own ports are those that its image exposes and those that are forwarded.
            let config = image_config(&image, builds).await?;
            let exposed = config.exposed_ports().iter().flatten();
            let exposed = exposed.filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
            let mut own: Vec<u16> = exposed.collect();
            let mut relays = Vec::new();
            for (_, port) in forwarded.iter().filter(|(name, _)| *name == other.name) {
                own.push(*port);
                relays.push((*port, *port));
            }

            // Only the main sandbox publishes ports. A port of another service therefore needs a
            // relay in it, unless both share one network.
            let published = &other.layer.settings.ports;
            let is_shared = self.shares_network(other);
            if is_shared {
                // The ports are those of the shared network, so some may be the main service's.
                main.settings.ports.extend(published);
            } else {
                relays.extend(published);
            }
            main.settings.ports.extend(relays.iter().map(|(local, _)| (*local, *local)));

            let mut ports = [&own[..], &other.exposed].concat();
            ports.sort_unstable();
            ports.dedup();
            if ports.len() > PORTS_MAX {
                main.lost
                    .push(format!("only the lowest {PORTS_MAX} ports of `{shown}` can be reached"));
                ports.truncate(PORTS_MAX);
            }

            all.push(Service {
                image,
                user: other.layer.container_user.as_ref().map(|user| user.for_sandbox().name),
                env: other.layer.container_env.clone(),
                command: other.command.clone().unwrap_or_default(),
                memory_mib: other.memory_mib,
                ports,
                check: other.check.clone(),
                runs_to_completion: self.all().any(|service| service.awaited.contains(&other.name)),
                aliases: other
                    .aliases
                    .iter()
                    .chain([&other.name])
                    .filter(|alias| **alias != name && is_host_name(alias))
                    .cloned()
                    .collect(),
                relays,
                shared_ports: if is_shared { Some(own) } else { None },
                name,
            });
        }
        Ok(all)
    }

    fn all(&self) -> impl Iterator<Item = &super::Service> {
        self.others.iter().chain([&self.main])
    }

    /// Returns whether a service and the main one have the same loopback interface.
    fn shares_network(&self, other: &super::Service) -> bool {
        network_owner(other) == network_owner(&self.main)
            || other.is_on_host_network && self.main.is_on_host_network
    }
}

/// Returns the name of the service whose network `service` uses, which may be its own.
fn network_owner(service: &super::Service) -> &str {
    service.network_of.as_deref().unwrap_or(&service.name)
}

/// Returns whether an alias can be written to `/etc/hosts` as one name.
fn is_host_name(alias: &str) -> bool {
    alias.chars().all(|letter| letter.is_ascii_graphic() && letter != '#')
}

/// Returns a service's image. Its bind mounts, entrypoint and working directory are built into it,
/// because a service has no folder and starts as soon as it boots.
async fn provide(
    service: &super::Service,
    files: &Files,
    builds: Builds<'_>,
    lost: &mut Vec<String>,
) -> Result<String> {
    let description = format!("the service {}", human::excerpt(&service.name));
    let key = format!("service {}", service.name);
    let base = provide_image(&service.image, key.as_bytes(), builds).await?;
    let mut build = Generated::new(&base)?;

    let mut instructions = Vec::new();
    for (number, mount) in service.layer.mounts.iter().enumerate() {
        let Some(source) = mount.source.as_deref().map(clean) else { continue };
        // Of a directory around the workspace folder, only that folder can be copied.
        let (source, target) = match files.folder.strip_prefix(&source) {
            Ok(rest) if source.is_absolute() => (files.folder.clone(), mount.target.join(rest)),
            _ => (source, mount.target.clone()),
        };
        let name = format!("mount-{number}");
        match files.copy(&source, &build.path(&name)) {
            Ok(()) => instructions.push(format!("COPY {}", serde_json::json!([name, target]))),
            // Docker would create the directory, as the service does on its own disk.
            Err(_) if source.starts_with(&files.folder) && !source.exists() => {}
            Err(error) => {
                lost.push(format!("{description} has nothing at `{}`: {error}", target.display()));
            }
        }
    }

    if let Some(path) = &service.working_dir {
        instructions.push(format!("WORKDIR {}", literal(path)));
    }
    if let Some(words) = &service.entrypoint {
        instructions.push(format!("ENTRYPOINT {}", serde_json::to_string(words)?));
    }

    if instructions.is_empty() {
        return Ok(base);
    }
    instructions.iter().for_each(|instruction| build.add(instruction));
    let key = format!("files of {key}");
    let role = Role { key: key.as_bytes(), description: &description, extends: "" };
    builds.provide(&build.recipe()?, role).await
}
