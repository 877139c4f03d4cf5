use serde_json::json;

use super::*;
use crate::catalog::{Definition, OAuth};

const TOKEN: &str = "k8Hq2vLx9PzRw4Tn7BcM3dYf";

fn of_text(text: &str, extension: &str) -> Result<Imported, FormatError> {
    Imported::of(Content::parse(text, extension, Projects::All)?)
}

fn import(document: &Value) -> Imported {
    of_text(&document.to_string(), "json").unwrap()
}

fn client(server: &Value) -> Imported {
    import(&json!({"mcpServers": {"Acme Tools": server}}))
}

fn only(import: &Imported) -> &Definition {
    assert_eq!(import.entries.len(), 1, "{import:?}");
    import.entries.values().next().unwrap()
}

fn notes(import: &Imported) -> Vec<&Note> {
    import.notes.iter().map(|(_, note)| note).collect()
}

#[test]
fn each_clients_file_gives_the_same_entry() {
    let server = r#"{"a": {"command": "npx", "args": ["-y", "a"], "env": {"PORT": 80}}}"#;
    let expected = of_text(&format!(r#"{{"mcpServers": {server}}}"#), "json").unwrap();
    assert_eq!(only(&expected).command, ["npx", "-y", "a"]);
    assert_eq!(only(&expected).env["PORT"], "80");

    let spelled = r#"{"mcpServers": {"a": {COMMAND, "env": {"PORT": "80", "NO": null}}}}"#;
    for text in [
        format!("// Mine\r\n{{\"servers\": {server}, /* none */ \"inputs\": [],}}"),
        format!(r#"{{"editor.tabSize": 2, "mcp": {{"servers": {server}}}}}"#),
        format!(r#"{{"projects": {{"/work": {{"mcpServers": {server}}}}}}}"#),
        "model = 'm'\n[mcp_servers.a]\ncommand = 'npx'\nargs = ['-y', 'a']\nenv.PORT = '80'".into(),
        r#"{"mcp": {"a": {"type": "local", "command": ["npx", "-y", "a"], "environment": {"PORT": "80"}}}}"#.into(),
        spelled.replace("COMMAND", r#""type": "local", "command": "npx -y a", "tools": ["*"]"#),
        spelled.replace("COMMAND", r#""command": "npx -y a""#),
        spelled.replace("COMMAND", r#""command": "cmd", "args": ["/c", "npx", "-y", "a"]"#),
        spelled.replace("COMMAND", r#""command": "C:\\My Node\\npx.cmd", "args": ["-y", "a"]"#),
    ] {
        let import = of_text(&text, "").unwrap();
        assert_eq!((&import.entries, notes(&import)), (&expected.entries, vec![]), "{text}");
    }
}

#[test]
fn a_token_becomes_a_secret_wherever_it_is() {
    let site = "https://api.acme.example/v1";
    let header = format!("Authorization: Bearer {TOKEN}");
    let nested = json!({"Authorization": format!("Bearer {TOKEN}")}).to_string();
    for (server, name) in [
        (json!({"command": "uvx", "args": [site], "env": {"API_KEY": TOKEN}}), "API_KEY"),
        (json!({"command": "uvx", "args": [site], "env": {"HEADERS": nested}}), "HEADERS"),
        (json!({"command": "npx", "args": [site, "--api-key", TOKEN]}), "API_KEY"),
        (
            json!({"command": "npx", "args": [site, format!("--accessToken={TOKEN}")]}),
            "ACCESSTOKEN",
        ),
        (json!({"command": "npx", "args": [site, "--header", header]}), "TOKEN"),
        (
            json!({"command": "docker", "args": ["run", "-e", format!("PAT={TOKEN}"), "a", site]}),
            "PAT",
        ),
        (json!({"url": site, "headers": {"Authorization": format!("Bearer {TOKEN}")}}), "TOKEN"),
        (json!({"url": format!("{site}?apiKey={TOKEN}&team=1")}), "TOKEN"),
    ] {
        let import = client(&server);
        let name = format!("ACME_TOOLS_{name}");
        assert_eq!(only(&import).secrets, [name.as_str()], "{server}");
        assert!(format!("{import:?}").contains(&format!("{{{{{name}}}}}")), "{import:?}");
        assert!(!format!("{import:?}").contains(TOKEN), "{server}");

        let [token] = &import.tokens[..] else { panic!("{import:?}") };
        assert_eq!((&*token.name, &*token.value), (&*name, TOKEN));
        assert_eq!(token.hosts, ["api.acme.example"]);
    }
}

#[test]
fn a_token_is_stored_only_if_its_host_is_known_and_it_is_no_example() {
    let env = json!({
        "GITHUB_TOKEN": TOKEN, "OTHER_TOKEN": TOKEN, "SLACK_TOKEN": "<YOUR_TOKEN>",
        "PROJECT_KEY": "WEB", "MAX_TOKEN": 4096,
    });
    let import = client(&json!({"command": "npx", "args": ["a"], "env": env}));

    assert_eq!(import.tokens.len(), 1);
    assert_eq!(import.tokens[0].hosts, ["api.github.com"]);
    assert_eq!(only(&import).secrets.len(), 3);
    let texts: Vec<_> = notes(&import).iter().map(ToString::to_string).collect();
    assert!(texts[0].ends_with("`tow secret set ACME_TOOLS_OTHER_TOKEN --host HOST`"), "{texts:?}");
    assert!(texts[1].ends_with("SLACK_TOKEN --host slack.com`"), "{texts:?}");
}

#[test]
fn a_credential_that_no_secret_can_replace_is_kept_and_named() {
    let database = format!("postgres://app:{TOKEN}@db.example/app");
    let env = json!({"DB_PASSWORD": TOKEN});
    let import = client(&json!({"command": "npx", "args": ["a", database], "env": env}));

    assert_eq!(only(&import).command[2], database);
    let exposed = ["`DB_PASSWORD`", "`argument`"].map(|setting| Note::Exposed(setting.into()));
    assert_eq!(notes(&import), [&exposed[0], &exposed[1]]);
}

#[test]
fn references_become_secrets_and_configuration_values() {
    let import = import(&json!({
        "inputs": [{"id": "login", "password": true}, {"id": "team", "description": "Your team"}],
        "servers": {"a": {"type": "stdio", "command": "npx", "args": ["a", "${input:team}"], "env": {
            "LOGIN": "${input:login}", "A_TOKEN": "${env:A_TOKEN}", "B_TOKEN": "${B_TOKEN:-}",
            "LEVEL": "${LEVEL:-info}",
        }}},
    }));
    let entry = only(&import);

    assert_eq!(entry.secrets.len(), 2);
    assert_eq!(entry.optional_secrets, ["B_TOKEN"]);
    assert_eq!(entry.config["team"].description, "Your team");
    assert_eq!(entry.unset_config(), ["team"]);
    let variables: Vec<_> = entry.resolved().env.into_values().collect();
    assert_eq!(variables, ["info", "{{A_LOGIN}}"]);
}

#[test]
fn every_setting_of_a_container_is_kept_or_named() {
    let line = "run -it --rm -eMODE=a -e TEAM -v notes:/data --mount type=bind,src=/me,dst=/me,ro \
                -v /run/a.sock:/run/a.sock --network=none -m 1g -u 1000 --cap-add SYS_ADMIN notes:1 --stdio";
    let import = client(&json!({
        "command": "docker", "args": line.split(' ').collect::<Vec<_>>(),
        "env": {"TEAM": "b", "IDLE": "c"}, "cwd": "/me", "autoApprove": [],
    }));

    let expected = "[servers.a]\nimage = 'notes:1'\ncommand = ['--stdio']\nuser = '1000'\n\
        memory_mib = 1024\ndisks = ['mcp-notes:/data']\nenv = { MODE = 'a', TEAM = 'b' }\n\
        folders.folder = { required = true, path = '/me', read_only = true }";
    assert_eq!(only(&import), &parse(expected).unwrap()["a"]);
    let texts: Vec<_> = notes(&import).iter().map(ToString::to_string).collect();
    assert_eq!(texts.len(), 5, "{texts:?}");
    for (text, lost) in texts.iter().zip(["a.sock", "`--cap-add`", "`IDLE`", "`cwd`", "folder=/me"])
    {
        assert!(text.contains(lost), "{text}");
    }
}

#[test]
fn a_server_that_cannot_work_is_skipped_with_its_reason() {
    for (server, reason) in [
        (json!({"command": "node", "args": ["/me/server.js"]}), "`node` is a program on this"),
        (json!({"command": "npx", "args": ["a"], "disabled": true}), "disabled"),
        (json!({"command": "npx", "args": "a"}), "`args` must be a list"),
        (json!({"type": "ws", "url": "https://a.example"}), "transport is `ws`"),
        (json!({"command": "npx", "args": ["a\0"]}), "NUL"),
        (json!([]), "must be an object"),
    ] {
        let error = client(&server).skipped[0].1.to_string();
        assert!(error.contains(reason), "{error}");
    }
    assert!(matches!(of_text(r#"{"name": "a"}"#, "json"), Err(FormatError::Unknown)));
}

#[test]
fn the_first_usable_offer_of_a_server_json_is_converted() {
    let import = import(&json!({"name": "example.acme/mcp", "description": "Notes", "packages": [
        {"registryType": "nuget", "identifier": "Notes"},
        {
            "registryType": "pypi", "identifier": "notes", "version": "1.2",
            "transport": {"type": "stdio"}, "runtimeArguments": null,
            "packageArguments": [
                {"type": "positional", "value": "serve"},
                {"type": "named", "name": "--port", "format": "number"},
                {"type": "named", "name": "--zone", "value": "{zone}-1", "variables": {"zone": {"default": "eu"}}},
            ],
            "environmentVariables": [
                {"name": "TEAM", "isRequired": true},
                {"name": "API_KEY", "isRequired": true, "isSecret": true},
                {"name": "ACME_ADMIN_KEY", "isSecret": true},
            ],
        },
    ]}));
    let entry = &import.entries["acme"];

    assert_eq!(entry.resolved().command, ["uvx", "notes@1.2", "serve", "--zone=eu-1"]);
    assert_eq!(entry.unset_config(), ["TEAM"]);
    assert_eq!(entry.env["API_KEY"], "{{ACME_API_KEY}}");
    assert_eq!(entry.optional_secrets, ["ACME_ADMIN_KEY"]);
}

#[test]
fn dockers_templates_volumes_and_alternative_secrets_are_kept() {
    let text = r#"
registry:
  wiki:
    image: wiki
    icon: a.png
    extraHosts: ["db:10.0.0.1"]
    command: [--token, $KEY_ID, "--space={{wiki.cloud.space}}"]
    secrets: [{name: a, env: KEY}, {name: b, env: KEY_ID}]
    env: [{name: SITE, value: "{{wiki.url}}"}, {name: PORT, value: 80}, {name: KEY, value: ""}, {name: AT, value: "a:$PORT"}]
    volumes: ["wiki-data:/data", "{{wiki.path}}:/src:ro", "{{wiki.login}}:/root/.kube/config"]
    config:
      - name: wiki
        required: [url]
        properties: {url: {description: Its address}, cloud: {required: [space]}}
  hosted:
    type: remote
    remote: {transport_type: streamable-http, url: "https://a.example", headers: {X-Key: "${KEY}"}}
    secrets: [{name: a, env: KEY}]
"#;
    let import = of_text(text, "yaml").unwrap();
    let wiki = &import.entries["wiki"];

    assert_eq!(wiki.command, ["--token", "{{KEY_ID}}", "--space={{cloud.space}}"]);
    assert_eq!(wiki.optional_secrets, ["KEY", "KEY_ID"]);
    assert_eq!(wiki.unset_config(), ["url"]);
    assert_eq!((wiki.env.get("KEY"), wiki.env["AT"].as_str()), (None, "a:80"));
    assert!(wiki.folders["path"].read_only && wiki.folders["path"].path.as_deref() == Some("/src"));
    assert_eq!(wiki.disks, ["mcp-wiki-data:/data"]);
    assert_eq!(import.entries["hosted"].headers["X-Key"], "{{KEY}}");
    assert_eq!(
        notes(&import),
        [
            &Note::Dropped("the setting `extraHosts`".into()),
            &Note::Mount("{{wiki.login}}:/root/.kube/config".into()),
            &Note::NeedsConfig { command: "tow mcp catalog set wiki url=VALUE".into() },
            &Note::NeedsFolder { command: "tow mcp catalog set wiki path=DIR".into() },
        ]
    );
}

#[test]
fn dockers_folders_are_asked_for_and_never_granted() {
    let text = r#"
registry:
  files:
    image: files
    command: ["{{files.paths|volume-target|into}}"]
    env: [{name: LOG, value: "{{files.logs|volume-target}}/a.log"}]
    volumes:
      - "{{files.paths|or:[]|volume|into}}"
      - "{{files.logs|mount_as:/logs}}"
      - "{{files.data}}:{{files.data}}"
    config: [{name: files, required: [paths], properties: {paths: {type: array, default: [/tmp]}}}]
"#;
    let expected = r#"
        [servers.files]
        image = "files"
        hosts = ["*"]
        command = ["{{paths}}"]
        env.LOG = "{{logs}}/a.log"
        folders = { paths.required = true, logs.path = "/logs", data = {} }
    "#;
    assert_eq!(of_text(text, "yaml").unwrap().entries, parse(expected).unwrap());
}

#[test]
fn the_users_paths_become_requests_for_folders() {
    let import = client(&json!({
        "command": "npx",
        "args": ["a", "/Users/me/My Notes", "--db=${workspaceFolder}/a.db", "${workspaceFolder}"],
        "env": {"BASE": "/api/v1", "DATA": "~/no-such-directory"},
    }));
    let entry = only(&import);

    assert_eq!(entry.command[2..], ["{{folder}}", "--db={{folder2}}/a.db", "{{folder2}}"]);
    assert_eq!((&*entry.env["BASE"], &*entry.env["DATA"]), ("/api/v1", "{{folder3}}"));
    assert_eq!((entry.missing_folders().len(), entry.volumes()), (3, vec![]));
    let command = "tow mcp catalog set acme-tools folder='/Users/me/My Notes' folder2=. \
                   folder3='~/no-such-directory'";
    let needed = Note::NeedsFolder { command: command.into() };
    assert_eq!(notes(&import), [&Note::LocalPath("`BASE`".into()), &needed]);
}

#[test]
fn each_clients_way_to_name_a_token_gives_the_same_remote_server() {
    let url = "https://a.example/mcp";
    let expected = client(&json!({"url": url, "headers": {"Authorization": "Bearer ${A_TOKEN}"}}));
    assert_eq!(only(&expected).secrets, ["A_TOKEN"]);

    let proxy = json!(["-y", "mcp-remote@1", url, "--header", "Authorization:${LOGIN}"]);
    for server in [
        json!({"url": url, "bearer_token_env_var": "A_TOKEN"}),
        json!({"httpUrl": url, "headers": {"Authorization": "Bearer $A_TOKEN"}}),
        json!({"type": "remote", "url": url, "headers": {"Authorization": "Bearer {env:A_TOKEN}"}}),
        json!({"command": "npx", "args": proxy, "env": {"LOGIN": "Bearer ${A_TOKEN}"}}),
    ] {
        let import = client(&server);
        assert_eq!((&import.entries, notes(&import)), (&expected.entries, notes(&expected)));
    }
}

#[test]
fn a_remote_server_keeps_its_transport_and_its_sign_in() {
    for (transport, path, is_sse) in
        [("sse", "mcp", true), ("", "sse", true), ("http", "sse", false), ("", "mcp", false)]
    {
        let import =
            client(&json!({"type": transport, "url": format!("https://a.example/{path}")}));
        assert_eq!(only(&import).speaks_sse(), is_sse, "{transport} {path}");
    }

    let scopes = vec!["read".to_owned(), "write".to_owned()];
    let expected = OAuth { client_id: Some("me".into()), scopes, ..OAuth::default() };
    for (key, settings) in [
        ("oauth", json!({"clientId": "me", "scopes": "read write"})),
        ("oauth", json!({"enabled": true, "client_id": "me", "scope": "read write"})),
        ("auth", json!({"CLIENT_ID": "me", "scopes": ["read", "write"]})),
    ] {
        let import = client(&json!({"url": "https://a.example", key: settings}));
        assert_eq!(only(&import).oauth.as_ref(), Some(&expected));
        assert!(matches!(notes(&import)[..], [Note::NeedsSignIn { .. }]), "{import:?}");
    }
}

#[test]
fn a_policy_gets_only_this_folders_servers_and_no_built_in_name() {
    let server = |package: &str| json!({"command": "npx", "args": [package]});
    let document = json!({
        "mcpServers": {"fetch": server("a"), "notes": server("general")},
        "projects": {
            "/work/here": {"mcpServers": {"notes": server("special")}},
            "/work/other": {"mcpServers": {"other": server("b")}},
        },
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, document.to_string()).unwrap();
    let import = Imported::read_for_policy(file.path(), Some(Path::new("/work/here"))).unwrap();

    assert_eq!(import.entries.keys().collect::<Vec<_>>(), ["my-fetch", "notes"]);
    assert_eq!(import.entries["notes"].command, ["npx", "special"]);
    assert!(import.skipped.is_empty());
}
