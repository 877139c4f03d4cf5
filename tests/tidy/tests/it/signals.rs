//! The signal numbers of macOS differ from the wire's, and no test on Linux would notice a mix-up.
//! Only one module of the client may therefore see the host's numbers.

use towline_tidy::imports::read_sources;
use towline_tidy::workspace_root;

const TRANSLATOR: &str = "client/workspace/src/signal.rs";

/// Returns whether a line of code turns a host's signal into a number, or the reverse.
fn has_host_number(line: &str) -> bool {
    let has_any = |words: &[&str]| words.iter().any(|word| line.contains(word));
    let is_raw = has_any(&["as_raw", "::from_raw"]);
    has_any(&["libc::SIG", "ExitStatusExt", "from_named_raw"]) || is_raw && has_any(&["ignal"])
}

#[test]
fn only_one_module_of_the_client_sees_the_hosts_signal_numbers() {
    let mut found = Vec::new();
    for folder in ["client", "sdk", "terraform/provider"] {
        for (file, text) in read_sources(&workspace_root().join(folder)).expect("readable sources")
        {
            let is_test = file.contains("tests/") || file.ends_with("tests.rs");
            if !is_test && text.lines().any(has_host_number) {
                found.push(format!("{folder}/{file}"));
            }
        }
    }
    assert_eq!(found, [TRANSLATOR], "use the constants of `towline_proto::signal`");
}

#[test]
fn each_way_to_a_hosts_number_is_found() {
    for line in [
        "client.signal(libc::SIGCONT);",
        "client.signal(Signal::CONT.as_raw());",
        "all.map(|signal| signal.as_raw())",
        "SignalKind::user_defined1().as_raw_value()",
        "use std::os::unix::process::ExitStatusExt as _;",
    ] {
        assert!(has_host_number(line), "{line}");
    }
    assert!(!has_host_number("let uid = geteuid().as_raw();"));
}
