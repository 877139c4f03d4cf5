//! The provider under real OpenTofu and Terraform, against real clusters.
//!
//! `make test` runs `embedded`. `make test-terraform` also runs the ignored tests, with both programs.

#[cfg(test)]
mod credentials;
#[cfg(test)]
mod embedded;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod lifecycle;
#[cfg(test)]
mod logins;
#[cfg(test)]
mod new_cluster;
#[cfg(test)]
mod removals;
#[cfg(test)]
mod storage;
#[cfg(test)]
mod support;
