//! Variables that override a file.

use proptest::prelude::*;
use toml::{Table, toml};
use towline_settings::environment::{OverrideError, Overrides};

fn applied(text: &str, variables: &[(&str, &str)]) -> Result<Table, OverrideError> {
    let variables = variables.iter().map(|(name, value)| (name.into(), value.into()));
    Ok(Overrides::select("APP", variables).apply(text)?.parse().unwrap())
}

#[test]
fn a_variable_replaces_its_key_however_the_table_is_written() {
    let variables = [
        ("APP__HTTP__URL", "https://a.example"),
        ("APP__HTTP__TLS__PORTS", "[1, 2]"),
        ("APP__MEMBER_NAME", "'7'"),
        ("APP_PORT", "tcp://192.0.2.1:1"),
    ];
    let expected = toml! {
        member_name = "7"
        http = { url = "https://a.example", kept = true, tls = { ports = [1, 2] } }
    };
    for text in ["[http]\r\nurl = 1\r\nkept = true", "http.kept = true", "http = { kept = true }"] {
        assert_eq!(applied(text, &variables).unwrap(), expected, "{text}");
    }
}

#[test]
fn a_name_that_leads_to_no_key_is_refused() {
    for name in ["APP__", "APP__A____B", "APP__NAME__PART", "APP__A__B__C__D__E"] {
        let error = applied("name = 'a'", &[(name, "1")]).unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
}

proptest! {
    #[test]
    fn text_stays_one_value(value in "x([\"'#=\\[\\]\\\\\n a]|\\PC){0,20}") {
        let table = applied("", &[("APP__NAME", &value)]).unwrap();
        prop_assert_eq!(table, Table::from_iter([("name".to_owned(), value.into())]));
    }
}
