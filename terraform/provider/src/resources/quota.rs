//! `towline_quota`.

use towline_sdk::admin::Object;
use towline_sdk::v1;

use super::Declarative;
use crate::diagnostic::Diagnostic;
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"The limits of a project. Set at least one; the others are unlimited. Lowering a limit does not affect existing sandboxes, and destroying the quota removes all limits.

```hcl
resource "towline_quota" "ml" {
  project    = towline_project.ml.name
  cpus       = 256
  memory_mib = 512 * 1024
  gpus_milli = 8000
}
```

Import it by the project's name: `tofu import towline_quota.ml ml`."#;

const LIMITS: [(&str, &str); 5] = [
    ("sandboxes", "Number of sandboxes."),
    ("cpus", "CPUs of the sandboxes that may run."),
    ("memory_mib", "Memory of the sandboxes that may run, in MiB."),
    ("disk_mib", "Disks of all sandboxes, and the project's images, in MiB."),
    ("gpus_milli", "GPUs of the sandboxes that may run, in thousandths."),
];

pub(super) struct Quota;

impl Declarative for Quota {
    type Spec = v1::Amounts;
    const KEY: &'static str = "project";

    fn describe() -> Schema {
        let project = Attribute::required("project", Type::NAME, "The project.").replaces();
        let limits = LIMITS.map(|(name, text)| Attribute::optional(name, Type::COUNT, text));
        let attributes = [project].into_iter().chain(limits);
        Schema::new("towline_quota", DESCRIPTION, attributes).with_rules(|config| {
            if LIMITS.iter().any(|(name, _)| !config.get(name).is_null()) {
                return None;
            }
            let names = LIMITS.map(|(name, _)| name).join("`, `");
            Some(Diagnostic::error(
                "Quota without limits",
                format!("Set at least one of `{names}`."),
            ))
        })
    }

    fn spec(planned: &Value) -> v1::Amounts {
        v1::Amounts {
            sandboxes: planned.number("sandboxes"),
            cpus: planned.number("cpus"),
            memory_mib: planned.number("memory_mib"),
            disk_mib: planned.number("disk_mib"),
            gpus_milli: planned.number("gpus_milli"),
        }
    }

    fn observe(quota: &Object<v1::Amounts>) -> Value {
        let limits = quota.spec;
        object! {
            sandboxes: limits.sandboxes,
            cpus: limits.cpus,
            memory_mib: limits.memory_mib,
            disk_mib: limits.disk_mib,
            gpus_milli: limits.gpus_milli,
        }
    }
}
