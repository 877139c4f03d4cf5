use super::*;
use crate::value::object;

fn schema() -> Schema {
    let attributes = [
        Attribute::required("name", Type::NAME, "").replaces(),
        Attribute::optional("size", Type::Integer(1, 9), "").or_computed(),
        Attribute::optional("ttl", Type::TIMEOUT, "").or("1h"),
        Attribute::optional("labels", Type::Labels, "").replaces_if(|prior| !prior.is_null()),
        Attribute::optional("password", Type::NAME, "").write_only(),
        Attribute::computed("id", Type::STRING, ""),
        Attribute::computed("version", Type::STRING, "").volatile(),
        Attribute::timeouts(),
    ];
    Schema::new("test", "", attributes)
}

fn prior() -> Value {
    schema().conform(&object! { name: "a", size: 2u32, id: "x", version: "1" })
}

/// Returns the path of each mistake in a configuration that has a valid name.
fn mistakes(attribute: &str, value: impl Into<Value>) -> Vec<String> {
    let mut config = object! { name: "a" };
    config.set(attribute, value);
    let path = |mistake: Diagnostic| {
        let steps = mistake.path.into_iter().filter_map(|step| step.attribute.or(step.key));
        steps.collect::<Vec<_>>().join(".")
    };
    schema().validate(&config).into_iter().map(path).collect()
}

#[test]
fn sets_ignore_order_repetitions_and_spelling() {
    let set = Type::Set(4, Format { accepts: |_| true, expected: "" }, str::to_uppercase);
    let list = |items: &[&str]| Value::from(items.to_vec());
    assert!(set.is_equivalent(&list(&["a", "B", "b"]), &list(&["B", "A"])));
    assert!(!set.is_equivalent(&list(&["a", "b"]), &list(&["a"])));
    assert!(!set.is_equivalent(&list(&[""]), &Value::List(vec![Value::Unknown])));
}

#[test]
fn mistakes_have_paths() {
    for name in [Value::Null, "".into(), "a\"\n${b}".into()] {
        assert_eq!(mistakes("name", name), ["name"]);
    }
    // Terraform sends a number that has no exact binary form as a string.
    for size in [Value::Integer(0), Value::Integer(10), Value::Float(1.5), "1.1".into()] {
        assert_eq!(mistakes("size", size), ["size"]);
    }
    for ttl in ["", "soon", "0s", "1500ms", "9999999999999999999h"] {
        assert_eq!(mistakes("ttl", ttl), ["ttl"]);
    }
    let labels = object! { a: "ok", b: "a b", c: Value::Null, d: Value::Unknown };
    assert_eq!(mistakes("labels", labels), ["labels.b", "labels.c"]);
    assert_eq!(mistakes("timeouts", object! { delete: "x" }), ["timeouts.delete"]);
}

#[test]
fn a_mistake_does_not_quote_the_value() {
    let mistakes = schema().validate(&object! { name: "a", password: "hunter 2" });
    assert!(mistakes.len() == 1 && !format!("{mistakes:?}").contains("hunter"), "{mistakes:?}");
}

#[test]
fn a_new_resource_has_defaults_unknowns_and_no_secrets() {
    let planned = schema().plan(&Value::Null, &object! { name: "a", password: "secret" });
    let unknown = || Value::Unknown;
    let expected = object! { name: "a", size: unknown(), id: unknown(), version: unknown() };
    assert_eq!(planned, schema().conform(&expected));
    assert!(schema().replacing(&Value::Null, &planned).is_empty());
    let observed = object! { size: 2u32, id: "x", version: "1", ttl: "60m" };
    assert_eq!(schema().resolve(&planned, &observed), prior());
}

#[test]
fn an_equivalent_value_is_no_change() {
    let config = object! { name: "a", ttl: "60m", password: "other" };
    assert_eq!(schema().plan(&prior(), &config), prior());
    assert_eq!(schema().refresh(&prior(), &object! { ttl: "3600s" }), prior());
    assert_eq!(schema().refresh(&prior(), &object! { ttl: "2h" }).text("ttl"), "2h");
}

#[test]
fn only_changes_in_the_cluster_make_volatile_values_unknown() {
    let resized = schema().plan(&prior(), &object! { name: "a", size: 3u32 });
    assert_eq!((resized.get("version"), resized.text("id")), (&Value::Unknown, "x"));
    let local = schema().plan(&prior(), &object! { name: "a", timeouts: object! { read: "1s" } });
    assert!(local != prior() && local.is_known() && !schema().changes_cluster(&prior(), &local));
}

#[test]
fn replacement_depends_on_the_attribute_and_its_prior_value() {
    let replacing =
        |prior: &Value, config| schema().replacing(prior, &schema().plan(prior, &config));
    assert_eq!(replacing(&prior(), object! { name: Value::Unknown }), ["name"]);
    let labelled = object! { name: "a", labels: object! { a: "b" } };
    assert!(replacing(&prior(), labelled.clone()).is_empty());
    assert_eq!(replacing(&schema().conform(&labelled), object! { name: "a" }), ["labels"]);
}

#[test]
fn states_of_other_releases_gain_and_lose_attributes() {
    let old = object! { name: "a", size: 2u32, id: "x", version: "1", removed: true };
    assert_eq!(schema().conform(&old), prior());
    assert_eq!(prior().text("ttl"), "1h");
}

#[test]
fn a_respelt_policy_is_equivalent() {
    let limit = |size: &str| Value::from(format!("limits.memory = \"{size}\"").as_str());
    assert!(Type::Policy.is_equivalent(&limit("1.5g"), &limit("1536MiB")));
    assert!(!Type::Policy.is_equivalent(&limit("1.5g"), &limit("2GiB")));
    assert!(!Type::Policy.is_equivalent(&limit("1.5g"), &Value::Unknown));
}

#[test]
fn a_capital_m_is_refused_in_a_configuration_and_kept_in_a_state() {
    let ttl = Attribute::optional("ttl", Type::Duration(1, 1 << 30), "");
    assert!(types::check(&ttl, &"1M".into())[0].detail.contains("ambiguous"));
    assert_eq!(types::check(&ttl, &"2H".into()), []);
    assert_eq!(Value::from("1M").as_duration().map(|month| month.as_secs()), Some(2_630_016));
}
