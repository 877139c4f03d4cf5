//! Builds templates in the background, one at a time: for the default shape at start-up, and for
//! each shape that has just been cold-booted.
//!
//! No start waits for a template or fails without one: the VM is booted instead.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;
use towline_proto::limits::{CPUS_DEFAULT, MEMORY_DEFAULT_MIB};

use crate::error::chain;
use crate::host::machine_cpus;
use crate::vm::{Hypervisor, VmShape};

/// Capacity of the queue. A dropped shape is requested again by its next cold boot.
const QUEUE_CAPACITY: usize = 8;
/// Delay before a build, which gives priority to the current start and its first commands.
const BUILD_DELAY: Duration = Duration::from_secs(2);
/// Maximum failed builds per shape.
const TRIES_MAX: u32 = 3;

/// Queue of VM shapes that need a template.
#[derive(Debug, Clone)]
pub struct TemplateQueue(mpsc::Sender<VmShape>);

/// Creates the queue and its receiver.
pub(crate) fn channel() -> (TemplateQueue, mpsc::Receiver<VmShape>) {
    let (sender, wanted) = mpsc::channel(QUEUE_CAPACITY);
    (TemplateQueue(sender), wanted)
}

impl TemplateQueue {
    /// Requests a template for this shape.
    pub fn request(&self, shape: VmShape) {
        let _ = self.0.try_send(shape);
    }
}

/// Builds the default shape's template, then the requested ones. Returns when the last
/// [`TemplateQueue`] is dropped.
pub(crate) async fn run(hypervisor: &dyn Hypervisor, mut wanted: mpsc::Receiver<VmShape>) {
    let mut tries = BTreeMap::new();
    let mut next = default_shape();
    loop {
        if let Some(shape) = next {
            let failures: &mut u32 = tries.entry(shape).or_default();
            if *failures < TRIES_MAX {
                sleep(BUILD_DELAY).await;
                if let Err(error) = hypervisor.make_template(shape).await {
                    *failures += 1;
                    let shape = shape.to_string();
                    let reason = chain(&error);
                    tracing::warn!(
                        shape,
                        reason,
                        "could not build a template, vms of this shape are cold-booted"
                    );
                }
            }
        }

        next = match wanted.recv().await {
            Some(shape) => Some(shape),
            None => return,
        };
    }
}

/// Returns the shape of a sandbox with default resources.
fn default_shape() -> Option<VmShape> {
    let cpus = machine_cpus().ok()?.min(CPUS_DEFAULT);
    Some(VmShape { cpus, memory_mib: MEMORY_DEFAULT_MIB })
}
