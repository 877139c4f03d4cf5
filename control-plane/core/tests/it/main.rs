//! Integration tests of the sans-IO control plane. One binary, because each link costs seconds.

mod access;
mod audit;
mod authorization;
mod common;
mod drains;
mod enrollment;
mod golden;
mod group;
mod images;
mod labels;
mod large_specs;
mod lifecycle;
mod members;
mod membership;
mod newcomers;
mod policies;
mod pools;
mod resources;
mod run_sets;
mod sandboxes;
mod scoped_tokens;
mod services;
mod shares;
mod sign_on;
mod snapshots;
mod supply_chain;
