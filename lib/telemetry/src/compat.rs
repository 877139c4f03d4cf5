//! Method names that release 476c286 exported from `towline-link`.

use std::fmt::Display;

use crate::trace::Span;

#[doc(hidden)]
impl Span {
    pub fn asked(name: &str, traceparent: &str) -> Self {
        Self::with_remote_parent(name, traceparent)
    }

    pub fn part(&self, name: &str) -> Self {
        self.child(name)
    }

    pub fn here(name: &str) -> Self {
        Self::child_of_current(name)
    }

    pub fn with(self, key: &'static str, value: impl Display) -> Self {
        self.with_attribute(key, value)
    }

    pub fn failed(&self, why: impl Display) {
        self.set_error(why);
    }

    pub fn of<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        self.instrument(work)
    }
}

#[cfg(feature = "metrics")]
#[doc(hidden)]
impl crate::metrics::Metrics {
    pub fn one(&mut self, name: &str, help: &str, value: u64) {
        self.gauge(name, help, value);
    }

    pub fn by(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (String, u64)>,
    ) {
        self.gauge_family(name, help, label, values);
    }

    pub fn sums_by(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (String, u64)>,
    ) {
        self.counter_family(name, help, label, values);
    }
}
