use std::path::Path;

use super::interpolate::{Problem, interpolate};
use super::*;
use crate::recipe::Image;

/// Reads the Compose files among `files`, in their order, with `app` as the main service.
fn read(files: &[(&str, &str)]) -> (Result<Project>, PathBuf) {
    let scratch = tempfile::tempdir().unwrap();
    let folder = scratch.path().canonicalize().unwrap();
    for (name, content) in files {
        std::fs::create_dir_all(folder.join(name).parent().unwrap()).unwrap();
        std::fs::write(folder.join(name), content).unwrap();
    }
    let compose = files.iter().filter(|(name, _)| name.ends_with(".yml"));
    let selection = Selection {
        files: compose.map(|(name, _)| folder.join(name)).collect(),
        service: "app".into(),
        others: None,
    };
    let mut variables = Variables::new(&folder, [("LOCAL".into(), Some("mine".into()))].into());
    // Listing a folder runs git through the runtime.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let path = folder.clone();
    let listing = runtime.spawn_blocking(|| Files::list(path, Default::default()).unwrap());
    let files = runtime.block_on(listing).unwrap();
    (selection.read(&files, &mut variables), folder)
}

#[test]
fn variables_follow_the_specification() {
    let mut lookup = |name: &str, _| match name {
        "SET" => Some("value".to_owned()),
        "EMPTY" => Some(String::new()),
        _ => None,
    };
    for (text, expected) in [
        ("$SET ${SET} $$SET $UNSET.", "value value $SET ."),
        ("${EMPTY:-a} ${EMPTY-a} ${UNSET-${SET}}", "a  value"),
        ("${SET:+a} ${EMPTY:+a} ${EMPTY+a}", "a  a"),
        ("${UNSET:-{json}} 5$ $1 '$SET' }", "{json} 5$ $1 'value' }"),
    ] {
        assert_eq!(interpolate(text, &mut lookup).unwrap(), expected);
    }
    assert_eq!(interpolate("${EMPTY:?no}", &mut lookup), Err(Problem::Required("EMPTY".into())));
    for text in ["${", "${SET", "${}", "${SET/a/b}", &"${A:-".repeat(100_000)] {
        assert_eq!(interpolate(text, &mut lookup), Err(Problem::Syntax));
    }
}

#[test]
fn later_files_extend_and_override_earlier_ones() {
    let first = "
x-common: &common {environment: [A=1, B=2, LOCAL]}
services:
  app:
    <<: *common
    build: docker
    command: [serve]
    ports: ['80:80']
    volumes: ['.:/code', 'cache:/cache']
    depends_on: [db]
  db: {extends: {file: base/db.yaml, service: base}, ports: ['127.0.0.1:5433:5432']}
  debug: {image: debug, profiles: [debug]}
";
    let second = "
services:
  app:
    build: {args: {V: 3}}
    command: sleep 'a while'
    environment: {B: no, A: !reset null}
    ports: !override [{target: 81, published: 8081}]
    volumes: ['./src:/code']
";
    let base = "services: {base: {build: ., healthcheck: {test: [CMD, ready]}}}";
    let (project, folder) =
        read(&[("a.yml", first), (".devcontainer/b.yml", second), ("base/db.yaml", base)]);
    let Project { main, others, lost, .. } = project.unwrap();
    assert_eq!(lost, [""; 0]);
    let Image::Built(recipe) = &main.image else { panic!("no build") };
    assert_eq!(recipe.dockerfile, folder.join("docker/Dockerfile"));
    assert_eq!(recipe.args["V"], "3");
    assert_eq!(main.command.unwrap(), ["sleep", "a while"]);
    let env = [("B", "no"), ("LOCAL", "mine")].map(|(name, value)| (name.into(), value.into()));
    assert_eq!(main.layer.container_env, env.into());
    assert_eq!(main.layer.settings.ports, [(8081, 81)]);
    let sources: Vec<_> = main.layer.mounts.iter().map(|mount| mount.source.as_deref()).collect();
    assert_eq!(sources, [None, Some(&*folder.join("src"))]);
    let [db] = &others[..] else { panic!("expected one other service") };
    assert!(matches!(&db.image, Image::Built(recipe) if recipe.context == folder.join("base")));
    assert_eq!(db.layer.settings.ports, [(5433, 5432)]);
    assert_eq!(db.check, ["ready"]);
}

#[test]
fn a_file_that_a_sandbox_can_edit_reads_no_secret() {
    let compose = "services: {app: {image: a, env_file: [.env, .devcontainer/.env], \
                   environment: {COPY: $TOKEN, HOME: $HOME}}}";
    let files = [("a.yml", compose), (".env", "TOKEN=secret"), (".devcontainer/.env", "DB='x'")];
    let project = read(&files).0.unwrap();
    let env = [("COPY", ""), ("DB", "x"), ("HOME", "")];
    let env = env.map(|(name, value)| (name.into(), value.into()));
    assert_eq!(project.main.layer.container_env, env.into());
    assert!(project.lost[0].contains(".env"));
    let outside = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
    let compose = format!("services: {{app: {{image: a, env_file: {}}}}}", outside.display());
    let refusal = read(&[("a.yml", &compose)]).0.err().unwrap().to_string();
    assert!(refusal.contains("outside the workspace folder"), "{refusal}");
}

#[test]
fn malformed_files_are_explained() {
    let level = |number: u32| {
        format!("x-{number}: &a{number} [{}]\n", format!("*a{}, ", number - 1).repeat(9))
    };
    let aliases = format!("x-0: &a0 a\n{}", (1..30).map(level).collect::<String>());
    for (compose, expected) in [
        ("services:\n\tapp: {}", "line 2"),
        ("services: {web: {image: a}}", "no service `app`"),
        ("services: {app: {}}", "needs `image` or `build`"),
        ("services: {app: {image: a, ports: [x]}}", "services.app.ports: expected"),
        ("services: {app: {image: a, environment: [1]}}", "services.app.environment: expected"),
        ("services: {app: {extends: app}}", "in a row"),
        ("services: {app: {image: '${TAG:?}'}}", "--local-env TAG"),
        ("include: [b.yml]", "dockerComposeFile"),
        (&aliases, "a.yml"),
    ] {
        let refusal = read(&[("a.yml", compose)]).0.err().unwrap();
        let text = format!("{refusal} {:?}", crate::error::hint(&refusal));
        assert!(text.contains(expected), "{text}");
    }
}
