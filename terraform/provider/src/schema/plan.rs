//! Plans and states, computed from a schema without any call to the cluster.

use super::{Attribute, Change, Origin, Schema, Type};
use crate::value::Value;

impl Schema {
    /// Returns the state that applying `config` will produce. `prior` is null for a new resource.
    pub(crate) fn plan(&self, prior: &Value, config: &Value) -> Value {
        let mut planned = build(&self.attributes, |attribute| {
            let before = prior.get(attribute.name);
            let wanted =
                match (config.get(attribute.name), &attribute.origin) {
                    _ if attribute.is_write_only => &Value::Null,
                    (Value::Null, Origin::Default(default)) => default,
                    (Value::Null, Origin::Computed | Origin::OptionalComputed) => {
                        if prior.is_null() { &Value::Unknown } else { before }
                    }
                    (configured, _) => configured,
                };
            // An equivalent value keeps its prior spelling, so that it causes no difference.
            if attribute.kind.is_equivalent(before, wanted) { before } else { wanted }.clone()
        });

        if self.changes_cluster(prior, &planned) {
            let volatile = self.attributes.iter().filter(|attribute| attribute.is_volatile);
            for attribute in volatile.filter(|attribute| config.get(attribute.name).is_null()) {
                planned.set(attribute.name, Value::Unknown);
            }
        }
        planned
    }

    /// Returns whether getting from `prior` to `planned` involves the cluster.
    pub(crate) fn changes_cluster(&self, prior: &Value, planned: &Value) -> bool {
        self.changed(prior, planned).any(|attribute| !matches!(attribute.change, Change::Local))
    }

    /// Returns the attributes whose change requires a new resource.
    pub(crate) fn replacing(&self, prior: &Value, planned: &Value) -> Vec<&'static str> {
        let replacing = self.changed(prior, planned).filter(|attribute| match attribute.change {
            _ if prior.is_null() => false,
            Change::Replace => true,
            Change::ReplaceIf(accepts) => accepts(prior.get(attribute.name)),
            Change::UpdateIf(accepts) => !accepts(prior, planned),
            Change::Update | Change::Local => false,
        });
        replacing.map(|attribute| attribute.name).collect()
    }

    fn changed(&self, prior: &Value, planned: &Value) -> impl Iterator<Item = &Attribute> {
        self.attributes.iter().filter(|it| prior.get(it.name) != planned.get(it.name))
    }

    /// Returns the state after a successful apply: the plan, with its unknown values from `observed`.
    pub(crate) fn resolve(&self, planned: &Value, observed: &Value) -> Value {
        build(&self.attributes, |attribute| match planned.get(attribute.name) {
            Value::Unknown => observed.get(attribute.name).clone(),
            known => known.clone(),
        })
    }

    /// Returns `state` with the attributes that `observed` mentions. An equivalent value keeps its
    /// spelling, so that it causes no difference.
    pub(crate) fn refresh(&self, state: &Value, observed: &Value) -> Value {
        build(&self.attributes, |attribute| {
            match (state.get(attribute.name), observed.entry(attribute.name)) {
                (before, Some(now)) if !attribute.kind.is_equivalent(before, now) => now.clone(),
                (Value::Unknown, _) => Value::Null,
                (before, _) => before.clone(),
            }
        })
    }

    /// Returns an object with exactly this schema's attributes, from one of an import or of another
    /// release. Missing attributes get their defaults.
    pub(crate) fn conform(&self, object: &Value) -> Value {
        conform(&self.attributes, object)
    }
}

fn conform(attributes: &[Attribute], object: &Value) -> Value {
    build(attributes, |attribute| {
        match (object.entry(attribute.name), &attribute.kind, &attribute.origin) {
            (Some(block @ Value::Map(_)), Type::Block(nested), _) => conform(nested, block),
            (Some(value), ..) | (None, _, Origin::Default(value)) => value.clone(),
            (None, ..) => Value::Null,
        }
    })
}

fn build(attributes: &[Attribute], value: impl Fn(&Attribute) -> Value) -> Value {
    Value::Map(attributes.iter().map(|it| (it.name.to_owned(), value(it))).collect())
}
