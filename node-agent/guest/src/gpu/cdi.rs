//! Writes the Container Device Interface spec of a sandbox's GPUs.

use super::MOUNT_POINT;

/// The directories that glibc searches without its cache, on Debian and on Red Hat.
const LIBRARY_FOLDERS: [&str; 2] = ["/usr/lib/x86_64-linux-gnu", "/usr/lib64"];

/// Returns the spec as JSON. `nodes` are relative to /dev.
pub(super) fn spec(nodes: &[&str], libraries: &[String], programs: &[String]) -> String {
    let vendor = if nodes.contains(&"kfd") {
        "amd.com"
    } else if programs.iter().any(|name| name == "nvidia-smi") {
        "nvidia.com"
    } else {
        "towline"
    };

    let (gpus, common): (Vec<&str>, Vec<&str>) =
        nodes.iter().copied().partition(|name| is_gpu(name));
    let numbered = gpus.iter().enumerate().map(|(index, node)| device(&index.to_string(), &[node]));
    let devices = list(numbered.chain([device("all", nodes)]));

    // Triton otherwise looks only in the loader's cache and in `LD_LIBRARY_PATH`. The cache does
    // not list mounted libraries, and a value for the variable would replace the image's.
    let has_cuda = libraries.iter().any(|name| name == "libcuda.so.1");
    let triton = has_cuda.then(|| format!(r#""TRITON_LIBCUDA_PATH={}""#, LIBRARY_FOLDERS[1]));
    let env = list(triton.into_iter());

    let libraries = libraries.iter().filter(|name| is_plain(name));
    let libraries = libraries.flat_map(|name| LIBRARY_FOLDERS.map(|to| mount("lib", to, name)));
    let programs = programs.iter().filter(|name| is_plain(name));
    let mounts = list(libraries.chain(programs.map(|name| mount("bin", "/usr/bin", name))));

    let common = device_nodes(&common);
    let edits = format!(r#"{{"env":{env},"deviceNodes":{common},"mounts":{mounts}}}"#);
    format!(
        r#"{{"cdiVersion":"0.5.0","kind":"{vendor}/gpu","devices":{devices},"containerEdits":{edits}}}"#
    )
}

/// Returns whether a node stands for one GPU. All GPUs share the other nodes.
fn is_gpu(name: &str) -> bool {
    let number = name.strip_prefix("nvidia").or_else(|| name.strip_prefix("dri/renderD"));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

fn device(name: &str, nodes: &[&str]) -> String {
    format!(r#"{{"name":"{name}","containerEdits":{{"deviceNodes":{}}}}}"#, device_nodes(nodes))
}

/// Returns the mount of the file `name` from the driver's directory `from` into a container's `to`.
fn mount(from: &str, to: &str, name: &str) -> String {
    format!(
        r#"{{"hostPath":"{MOUNT_POINT}/{from}/{name}","containerPath":"{to}/{name}","options":["ro","nosuid","nodev","bind"]}}"#
    )
}

fn device_nodes(names: &[&str]) -> String {
    list(names.iter().filter(|it| is_plain(it)).map(|it| format!(r#"{{"path":"/dev/{it}"}}"#)))
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(","))
}

/// Returns whether a name needs no escaping in JSON.
fn is_plain(name: &str) -> bool {
    !name.contains(|c: char| c.is_control() || c == '"' || c == '\\')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    #[test]
    fn each_gpu_is_a_device_and_the_driver_is_common() {
        let libraries = ["libcuda.so.1".into(), "\"".into()];
        let programs = ["nvidia-smi".into()];
        let spec = super::spec(&["nvidia-uvm", "nvidia3", "nvidiactl"], &libraries, &programs);
        let spec: Value = serde_json::from_str(&spec).unwrap();
        assert_eq!(spec["kind"], "nvidia.com/gpu");
        let first =
            json!({"name": "0", "containerEdits": {"deviceNodes": [{"path": "/dev/nvidia3"}]}});
        assert_eq!((&spec["devices"][0], &spec["devices"][1]["name"]), (&first, &json!("all")));
        let count = |key: &str| spec["containerEdits"][key].as_array().unwrap().len();
        assert_eq!((count("deviceNodes"), count("mounts")), (2, 3));
    }

    #[test]
    fn triton_is_told_where_libcuda_is_mounted() {
        let edits = |library: &str| {
            let spec = super::spec(&["nvidia0"], &[library.into()], &[]);
            serde_json::from_str::<Value>(&spec).unwrap()["containerEdits"].take()
        };
        let cuda = edits("libcuda.so.1");
        let folder = cuda["env"][0].as_str().unwrap().strip_prefix("TRITON_LIBCUDA_PATH=").unwrap();
        let mounts = cuda["mounts"].as_array().unwrap();
        assert!(
            mounts.iter().any(|mount| mount["containerPath"] == format!("{folder}/libcuda.so.1"))
        );
        assert_eq!(edits("libother.so.1")["env"], json!([]));
    }
}
