//! Sizes and durations in new and in stored documents.

use std::time::Duration;

use towline_policy::Document;

fn refusal(text: &str) -> String {
    Document::admit(text).unwrap_err().to_string()
}

#[test]
fn a_stored_capital_m_means_months_and_a_new_one_is_refused() {
    let stored = "[limits]\nidle = '10M'";
    let ten_months = Duration::from_secs(26_300_160);
    assert_eq!(Document::parse(stored).unwrap().limits.idle, Some(ten_months));
    assert_eq!(
        refusal(stored),
        "line 2, column 8: `10M` is ambiguous: write `m` for minutes or `months` for months"
    );
    for stored in [
        "images.deadlines.low = '3M'",
        "images.database_max_age = '1M'",
        "[[on_event]]\nevent = 'denial'\naction = 'stop'\nwithin = '1M'",
    ] {
        assert!(Document::parse(stored).is_ok(), "{stored}");
        assert!(refusal(stored).contains("is ambiguous"), "{stored}");
    }
}

#[test]
fn the_spellings_of_stored_documents_do_not_change() {
    let bytes = |size: &str| {
        Document::parse(&format!("limits.egress_bytes = '{size}'")).ok()?.limits.egress_bytes
    };
    assert_eq!(["2048b", "2k", "2 KB", "02Ki", "2KiB"].map(bytes), [Some(2048); 5]);
    assert_eq!(["2048", "1.5g", "2.g", " 2k", "2k ", "+2k", "k", "2q"].map(bytes), [None; 8]);
    for idle in ["600", "2H", "never"] {
        assert!(Document::parse(&format!("limits.idle = '{idle}'")).is_err(), "{idle}");
    }
}

#[test]
fn a_document_in_stored_spellings_is_admitted_as_it_is() {
    let text = "\u{feff}[limits]\r\nmemory = '1536 k' # small\r\nidle = '1.5h'\r\n";
    assert_eq!(Document::admit(text).unwrap(), text);
}

#[test]
fn other_spellings_are_respelt_in_place() {
    let document = |[bytes, idle, memory, high]: [&str; 4]| {
        format!(
            "# é\n[limits]\negress_bytes = \"{bytes}\" # mine\nidle = \"{idle}\"\n\
             memory = \"{memory}\"\n[images]\ndeadlines = {{ high = \"{high}\" }}\n"
        )
    };
    let written = document(["1.5g", "600", "0.1g", "7D"]);
    let stored = document(["1536MiB", "10m", "103MiB", "7d"]);
    assert_eq!(Document::admit(&written).unwrap(), stored);
    assert_eq!(Document::admit(&stored).unwrap(), stored);
}

#[test]
fn a_new_document_keeps_the_ranges() {
    for (text, expected) in [
        ("limits.memory = '16'", "at least 1 MiB"),
        ("limits.memory = '1,5g'", "use a point"),
        ("limits.egress_bytes = '0'", "above 0"),
        ("limits.idle = '400D'", "to 365 days"),
        ("images.deadlines.high = '7'", "with a unit"),
    ] {
        assert!(refusal(text).contains(expected), "{text}: {}", refusal(text));
    }
}
