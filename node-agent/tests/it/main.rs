//! Integration tests of the node agent. One binary, because each link costs seconds.

mod checkpoints;
mod conformance;
mod doctor;
mod failed_forks;
mod form;
mod large_specs;
mod lent_image;
mod node;
mod node_support;
mod quarantine;
mod ready_guests;
mod vm_boot;
mod vm_support;
mod vmm_faults;
