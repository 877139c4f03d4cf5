use std::process::Command;

use serde_json::{Value, json};
use towline_images::ImageConfig;
use towline_images::rootfs::{Entry, Files, Kind as EntryKind};

use super::plan::{Base, Built, Draft, Plan, inherited_layers};
use super::*;

fn migrate(text: &str) -> Migration {
    Migration::new(text, &BTreeMap::new(), None, "new:1").unwrap()
}

#[test]
fn only_the_root_of_the_last_stage_changes() {
    let text = "\u{feff}ARG V=1\r\nFROM old:$V AS tools\r\nFROM --platform=x \\\r\n  old:$V as Run\r\n\
                RUN <<EOF\r\nfrom os import path\r\nEOF\r\nFROM run\r\n";
    let migration = migrate(text);
    assert_eq!((migration.line, &*migration.from), (4, "old:1"));
    assert_eq!(migration.patched, text.replace("  old:$V", "  new:1"));
    assert!(Migration::new("RUN true", &BTreeMap::new(), None, "new:1").is_err());
}

#[test]
fn an_empty_base_lacks_the_shell_the_package_manager_and_the_user() {
    let text = "FROM old\nRUN set -e; A=1 apt-get install -y curl && echo 'a && b'\nRUN curl x\n\
                USER web\nENTRYPOINT [\"curl\"]\nCMD [\"bash\"]\n";
    let files = Files::default();
    let mut missing = MissingSet::default();
    let system = System::new(&files, &ImageConfig::default()).unwrap();
    migrate(text).check_instructions(&system, None, &mut missing);
    let named: Vec<_> =
        missing.into_list().into_iter().map(|need| (need.name, need.count)).collect();
    assert_eq!(named, [("/bin/sh".into(), 2), ("apt-get".into(), 1), ("web".into(), 1)]);
}

/// Returns `base` with these files.
fn tree(base: &Files, files: &[(&str, &str)]) -> Files {
    let mut tree = base.clone();
    for (path, content) in files {
        tree.insert(Path::new(path), Entry::new(EntryKind::File((*content).into()), 0o755));
    }
    tree
}

/// Returns a base with GNU's `env` and one interpreter.
fn base_files(interpreter: &str) -> Files {
    let program = format!("/usr/bin/{interpreter}");
    let files = [("/usr/bin/env", "--split-string"), (&*program, "")];
    let library = [("/usr/local/lib/python3.13/os.py", "")];
    tree(&tree(&Files::default(), &files), if interpreter == "python3" { &library } else { &[] })
}

/// Migrates a Dockerfile onto the base `new`. `results` are the files that its build stage makes.
fn draft(text: &str, base: &Files, results: Option<&[(&str, &str)]>) -> Draft {
    let settings = ImageConfig { user: "7:7".into(), ..ImageConfig::default() };
    let root = ImageConfig::default();
    let tools = tree(base, &[("/bin/sh", ""), ("/usr/bin/apt-get", ""), ("/usr/bin/adduser", "")]);
    let base = Base::new("new", base, &settings).unwrap();
    let variant = Base::new("new:dev", &tools, &root).unwrap();

    let manifest = json!({"scripts": {
        "start": "node --no-warnings server.js", "web": "MODE=a next start", "alias": "npm start",
        "job": "node j", "prejob": "a", "two": "a && b",
    }});
    let args = BTreeMap::new();
    let plan = Plan::new(text, &args, None, &base, Some(&variant)).unwrap();

    let after = tree(&tools, results.unwrap_or_default());
    let env = vec!["PATH=/go/bin:/usr/bin".into()];
    let settings = ImageConfig { workdir: "/app".into(), env, ..ImageConfig::default() };
    let built = results.map(|_| Built { before: &tools, after: &after, settings: &settings });
    plan.finish(built, &manifest).unwrap()
}

/// Returns instructions as they are after a migration onto a base with this interpreter.
fn rewritten(instructions: &str, interpreter: &str) -> String {
    let text = draft(&format!("FROM old\n{instructions}"), &base_files(interpreter), None).text;
    text.strip_prefix("FROM new\n").unwrap().to_owned()
}

#[test]
fn commands_start_without_a_shell_and_without_npm() {
    for (before, after) in [
        ("CMD exec web --title 'a \"b\"'", r#"CMD ["web", "--title", "a \"b\""]"#),
        ("cmd npm start\n", "CMD [\"node\", \"--no-warnings\", \"server.js\"]\n"),
        (r#"CMD ["yarn","alias"]"#, r#"CMD ["node", "--no-warnings", "server.js"]"#),
        (
            "WORKDIR /app\nCMD npm run web -- -H ::",
            "WORKDIR /app\nENV MODE=\"a\"\nENV PATH=\"/app/node_modules/.bin:$PATH\"\n\
             CMD [\"next\", \"start\", \"-H\", \"::\"]",
        ),
        ("# Go\nCMD cd /srv && web", "# Go\nWORKDIR \"/srv\"\nCMD [\"web\"]"),
        (
            r#"CMD ["sh", "-c", "web -b :${PORT:-3000}"]"#,
            "ENV PORT=\"3000\"\nCMD [\"/usr/bin/env\", \"-S\", \"web -b :${PORT}\"]",
        ),
        (
            "ENTRYPOINT java $JAVA_OPTS -jar a.jar",
            "ENV JDK_JAVA_OPTIONS=\"$JAVA_OPTS\"\nENTRYPOINT [\"java\", \"-jar\", \"a.jar\"]",
        ),
        (
            "ENTRYPOINT [\"tini\", \"--\"]\nCMD npm start",
            "ENTRYPOINT [\"tini\", \"--\"]\nCMD [\"node\", \"--no-warnings\", \"server.js\"]",
        ),
        (
            "HEALTHCHECK --retries=2 CMD \\\r\n  probe || exit 1\r\n# Web\r\nENTRYPOINT web \\\r\n -v\r\n",
            "HEALTHCHECK --retries=2 CMD [\"probe\"]\r\n# Web\r\nENTRYPOINT [\"web\", \"-v\"]\r\n",
        ),
        ("USER root\nCMD [\"web\"]", "USER 7:7\nCMD [\"web\"]"),
    ] {
        assert_eq!(rewritten(before, "node"), after);
    }
}

#[test]
fn a_command_whose_meaning_would_change_stays() {
    for text in [
        "CMD migrate && web",
        "CMD web >log",
        "CMD web $(nproc)",
        "CMD java -jar *.jar",
        "CMD A=1 web $A",
        "CMD cd /app",
        "ENTRYPOINT web\nCMD [\"-v\"]",
        "SHELL [\"conda\", \"run\"]\nCMD web",
        r#"CMD ["npm", "run", "job"]"#,
        r#"CMD ["npm", "run", "two"]"#,
        "HEALTHCHECK CMD curl localhost | grep ok",
    ] {
        assert_eq!(rewritten(text, "node"), text);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn env_gives_a_program_the_arguments_that_a_shell_would() {
    let pieces =
        ["a", "$SET", "${SET}b", "\"$LIST\"", "'$SET'", "\\ ", "\"\\\\'\"", "'#'", "''", "=x"];
    let mut words: Vec<String> = ["$LIST", "$EMPTY", "${UNSET:-d}"].map(String::from).to_vec();
    words.extend(pieces.iter().flat_map(|a| pieces.iter().map(move |b| format!("{a}{b}"))));
    let code = format!("/usr/bin/printf '<%s>' {}", words.join(" "));

    let text = rewritten(&format!("ENV SET=s LIST=\"1 2\" EMPTY=\nCMD {code}"), "node");
    let (settings, command) = text.rsplit_once("\nCMD ").unwrap();
    assert!(settings.ends_with("ENV UNSET=\"d\""));
    let argv: Vec<String> = serde_json::from_str(command).unwrap();

    // The value of `SET` differs from the image's, as with `docker run --env`.
    let variables = [("SET", "t"), ("LIST", "1 2"), ("EMPTY", ""), ("UNSET", "d")];
    let shell = Command::new("/bin/sh").args(["-c", &code]).envs(variables).output().unwrap();
    let env = Command::new(&argv[0]).args(&argv[1..]).envs(variables).output().unwrap();
    assert_eq!(String::from_utf8(env.stdout).unwrap(), String::from_utf8(shell.stdout).unwrap());
}

#[test]
fn only_the_applications_own_privileged_port_changes() {
    let text = "ENV PORT=80 DB_PORT=80 API=http://other:80\nEXPOSE 80/tcp 443\n\
                HEALTHCHECK CMD curl -fsS http://localhost/up >/dev/null || exit 1\n\
                CMD [\"web\", \"--timeout\", \"80\", \"-b\", \"0.0.0.0:80\"]";
    let lines: Vec<String> = rewritten(text, "python3").lines().map(String::from).collect();

    assert_eq!(lines[..2], ["ENV PORT=8080 DB_PORT=80 API=http://other:80", "EXPOSE 8080/tcp 443"]);
    assert!(lines[2].starts_with("HEALTHCHECK CMD [\"python3\""), "{}", lines[2]);
    assert!(lines[2].ends_with("\"http://localhost:8080/up\"]"), "{}", lines[2]);
    assert_eq!(lines[3], r#"CMD ["web", "--timeout", "80", "-b", "0.0.0.0:8080"]"#);
}

#[test]
fn steps_move_to_a_build_stage_and_settings_to_the_last() {
    let text = "ARG V=3.11\nFROM python:$V-slim AS web\nARG TOKEN\nARG RELEASE=1\nENV RELEASE=$RELEASE\n\
                WORKDIR /app\nRUN --mount=type=cache,target=/c <<EOF\npip install -t /opt/python3.11 a\nEOF\n\n\
                # Serve\nEXPOSE 8000\nCMD serve";
    let expected = "ARG V=3.11\nFROM new:dev AS web-build\nARG TOKEN\nARG RELEASE=1\nENV RELEASE=$RELEASE\n\
                    WORKDIR /app\nRUN --mount=type=cache,target=/c <<EOF\npip install -t /opt/python3.13 a\nEOF\n\n\
                    # Collect what the application needs at run time.\nRUN mkdir /runtime \\\n    \
                    && cp -a --parents /app /go /opt /runtime \\\n    \
                    && chown -hR 7:7 /runtime/app\n\n\
                    FROM new AS web\nCOPY --from=web-build /runtime/ /\nWORKDIR /app\nARG RELEASE=1\n\
                    ENV RELEASE=$RELEASE\n\n# Serve\nEXPOSE 8000\nCMD [\"/go/bin/serve\"]";
    let results = [("/app/main.py", ""), ("/opt/python3.13/a.py", ""), ("/go/bin/serve", "")];

    for ending in ["\n", "\r\n"] {
        let draft = draft(&text.replace('\n', ending), &base_files("python3"), Some(&results));
        assert_eq!(draft.text, expected.replace('\n', ending));
        assert_eq!(draft.missing, Some(Vec::new()));
    }
}

#[test]
fn each_stage_gets_the_image_that_its_results_need() {
    for (text, interpreter, expected) in [
        ("FROM golang:1\nRUN go build", "none", ["golang:1", "new"].as_slice()),
        (
            "FROM golang:1 AS a\nRUN go build\nFROM alpine\nCOPY --from=a /a /",
            "none",
            &["golang:1", "new"],
        ),
        ("FROM jdk\nRUN ./mvnw package", "java", &["jdk", "new"]),
        (
            "FROM node:20 AS a\nRUN npm ci\nFROM node:20-slim\nCOPY --from=a /a /",
            "node",
            &["new:dev", "new:dev", "new"],
        ),
        (
            "FROM node AS a\nRUN npm ci\nFROM python\nRUN pip install a",
            "python3",
            &["node", "new:dev", "new"],
        ),
        ("FROM node AS a\nFROM a AS b\nRUN npm ci\nFROM a", "node", &["new:dev", "a", "a", "new"]),
        ("FROM alpine\nWORKDIR /root/\nCOPY a .", "none", &["new:dev", "new"]),
    ] {
        let result = draft(text, &base_files(interpreter), None).text;
        let images =
            result.lines().filter_map(|line| line.strip_prefix("FROM ")?.split(' ').next());
        assert_eq!(Vec::from_iter(images), expected, "{text}");
    }
}

#[test]
fn alpines_commands_become_debians() {
    let install = "apt-get update && apt-get install -y --no-install-recommends";
    for (before, after) in [
        (
            "apk add --no-cache --virtual .deps \\\n  # Why\n  build-base libpq=1 gcompat && make && apk del .deps",
            format!("{install} build-essential libpq5 && make && true"),
        ),
        ("apk -U add libc6-compat >/dev/null; echo 'apk add x'", "true >/dev/null; echo 'apk add x'".into()),
        (
            "addgroup -g 5 -S web && adduser -SH -u 5 -G web web",
            "groupadd --non-unique --gid 5 --system web && useradd --system --non-unique --uid 5 --gid web web".into(),
        ),
        ("adduser -D $U", "groupadd --force $U && useradd --gid $U --create-home $U".into()),
        ("addgroup web audio", "usermod --append --groups audio web".into()),
        ("adduser --unknown web", "adduser --unknown web".into()),
    ] {
        let result = draft(&format!("FROM node:alpine\nRUN {before}\n"), &base_files("node"), None).text;
        assert!(result.contains(&format!("\nRUN {after}\n")), "{result}");
    }
}

#[test]
fn a_stage_gets_the_tools_that_its_old_image_had() {
    let text = "FROM python:3\nRUN apt-get install -y git && git clone a && curl b | python3\n";
    let result = draft(text, &base_files("python3"), None).text;
    assert!(result.lines().nth(1).unwrap().ends_with("--no-install-recommends curl"), "{result}");
}

#[test]
fn a_file_name_from_the_build_cannot_add_an_instruction() {
    let files = base_files("node");
    let settings = ImageConfig { user: "7".into(), ..ImageConfig::default() };
    let base = Base::new("new", &files, &settings).unwrap();
    let args = BTreeMap::new();
    let plan = Plan::new("FROM a\nRUN b", &args, None, &base, Some(&base)).unwrap();

    let after = tree(&files, &[("/x\nRUN c", "")]);
    let built = Built { before: &files, after: &after, settings: &settings };
    assert!(plan.finish(Some(built), &Value::Null).is_err());
}

#[test]
fn the_history_shows_which_layers_are_the_stages_own() {
    let config = json!({"history": [
        {"created_by": "ADD rootfs"},
        {"created_by": "LABEL dev.towline.migration=1", "empty_layer": true},
        {"created_by": "RUN a"},
        {"created_by": "ENV b=c", "empty_layer": true},
    ]});
    assert_eq!(inherited_layers(&config, 3), Some(2));
    assert_eq!(inherited_layers(&json!({"history": []}), 3), None);
}

#[test]
fn any_mixture_of_instructions_survives_the_rules() {
    let parts = [
        "FROM a AS b\n",
        "FROM b\r\n",
        "RUN ",
        "CMD ",
        "ENV ",
        "HEALTHCHECK ",
        "cmd ",
        "adduser -é ",
        "apk add ",
        "\\\n",
        "\n",
        "# c\n",
        "<<E\n",
        "E\n",
        "\"",
        "'",
        "${",
        "$(",
        "}",
        "é",
        "python3.",
        "lib/python$",
        "80 ",
        ":",
        "[\"sh\", \"-c\", \"",
        "\"]",
        "npm start ",
        "&& ",
        "curl -f ",
        "=",
        "\\",
    ];
    let mut state = 1_usize;
    for _ in 0..3000 {
        let mut text = String::from("FROM a\n");
        for _ in 0..12 {
            state = state.wrapping_mul(1_103_515_245).wrapping_add(12_345);
            text.push_str(parts[(state >> 16) % parts.len()]);
        }
        plan::fuzz(&text);
    }
}
