//! The paths that release ff3057d6 added to `towline_audit`.

use towline_audit::csv::{HEADING as _, row as _};
use towline_audit::export::{ExportError as _, checkpoint_line as _, entry_line as _, verify as _};
use towline_audit::{
    Flaw as _, GENESIS as _, Signer as _, Verified as _, Verifier as _, entry_hash as _,
    from_hex as _, hex as _, sha256 as _,
};

methods! { towline_audit::Signer: from_seed, public_key, sign }
methods! { towline_audit::Verified: check_continued_by, checkpoint }
methods! { towline_audit::Verifier: finish, new, position, push }
