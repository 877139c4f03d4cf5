//! The paths that release 85e693a1 added to `towline_harden`.

use towline_harden::fuzz_elf as _;

methods! {
    towline_harden::needs::System:
    command, has_user, interpreters, is_root, libraries, needs, new, program
}
