use std::fs;

use super::clean::Cleaner;
use super::copies::Existing;
use super::*;

/// Settings with a password at `SECRET`, each with a text that must survive.
const SAMPLES: &[(&str, &str, &str)] = &[
    (
        ".npmrc",
        "registry=https://r.example/\n//r.example/:_authToken=SECRET\n",
        "registry=https://r.example/\n",
    ),
    (
        ".npmrc",
        "; old SECRET\n@a:registry = \"https://me:SECRET@r.example/@a/\"",
        "https://r.example/@a/\"",
    ),
    (
        ".config/go/env",
        "GOPROXY=https://u:SECRET@a.example,https://v:SECRET@b.example|direct",
        "a.example,https://b.example|direct",
    ),
    (
        ".pip/pip.conf",
        "[global]\nextra-index-url =\n  https://a.example/s?k=SECRET\n  https://u:SECRET@b.example",
        "[global]",
    ),
    (
        ".config/uv/uv.toml",
        "[[index]]\nurl = 'https://u:SECRET@r.example/s' # SECRET",
        "https://r.example/s",
    ),
    (
        ".bunfig.toml",
        "[install]\nregistry = { url = 'https://r.example', token = 'SECRET' }",
        "https://r.example",
    ),
    (
        ".condarc",
        "channels:\n  - 'https://u:SECRET@r.example/c'\n  - conda-forge\n",
        "https://r.example/c",
    ),
    (
        ".yarnrc.yml",
        "npmRegistryServer: https://r.example\nnpmAuthIdent: 'me:SECRET'\n",
        "https://r.example",
    ),
    (
        ".bundle/config",
        "---\nBUNDLE_PATH: \"vendor/bundle\"\nBUNDLE_R__EXAMPLE: \"me:SECRET\"\n",
        "BUNDLE_PATH: \"vendor/bundle\"",
    ),
    (
        ".gradle/gradle.properties",
        "repo=https://r.example\nnexus=SECRET\norg.gradle.jvmargs=-Dpassword=SECRET",
        "repo=https://r.example",
    ),
    (
        ".m2/settings.xml",
        "<?xml version='1.0'?><settings a='SECRET'><!-- SECRET --><servers><server><id>r</id><configuration><value>SECRET</value></configuration></server></servers><mirrors><mirror><url><![CDATA[https://u:SECRET@r.example]]></url></mirror></mirrors><profiles><profile><properties><pin>SECRET</pin></properties></profile></profiles></settings>",
        "<url>https://r.example</url>",
    ),
    (
        ".yarnrc",
        "registry \"https://r.example\"\r\n\"//r.example/:_authToken\" \"SECRET\"\r\n",
        "registry \"https://r.example\"\n",
    ),
    (
        ".config/pnpm/rc",
        "@a:registry=https://r.example/\r//r.example/:_password=SECRET\r",
        "@a:registry=https://r.example/\n",
    ),
    (
        ".nuget/NuGet/NuGet.Config",
        "<configuration><packageSources><clear/><add key='r' value='https://r.example/v3'/></packageSources><packageSourceCredentials><r><add key='ClearTextPassword' value='SECRET'/></r></packageSourceCredentials></configuration>",
        "<clear>\n</clear>\n<add key=\"r\" value=\"https://r.example/v3\">",
    ),
];

fn cleaned(path: &str, text: &str, cleaner: &mut Cleaner) -> Option<String> {
    let file = ALL.iter().flat_map(|it| it.settings).find(|file| file.path == path).unwrap();
    formats::clean(file, text, cleaner)
}

#[test]
fn generated_passwords_never_survive_and_registries_do() {
    let pieces = ["", "/", "@", ":", "+", "=", "%40", "!", ",", "|", ".", "-", "é", "7", "$", "?"];
    for seed in 0..100_u32 {
        let bytes = *blake3::hash(&seed.to_le_bytes()).as_bytes();
        let parts = bytes[..3].iter().map(|byte| format!("zq{}", pieces[usize::from(byte % 16)]));
        let password: String = parts.collect();

        for (path, template, kept) in SAMPLES {
            let mut cleaner = Cleaner::default();
            let text = cleaned(path, &template.replace("SECRET", &password), &mut cleaner).unwrap();
            assert!(
                !format!("{text} {cleaner:?}").contains("zq"),
                "{password}: {text} {cleaner:?}"
            );
            assert!(text.contains(kept) && cleaner.has_credentials, "{path}, {password}: {text}");
        }
    }
}

#[test]
fn tokens_in_a_path_are_replaced() {
    for address in ["r.example/t/zq-1/c", "r.example/zq8Hq2vLx9PzRw4Tn/c", "r.example/zq8h2v/c"] {
        let text = format!("channels: ['https://{address}']");
        let text = cleaned(".condarc", &text, &mut Cleaner::default()).unwrap();
        assert!(text.contains("withheld-by-towline/c") && !text.contains("zq"), "{text}");
    }
}

#[test]
fn a_reference_is_kept_only_if_the_sandbox_has_the_variable() {
    let text = "//r.example/:_authToken=${TOKEN}\n";
    let mut cleaner = Cleaner { provided: vec!["TOKEN".into()], ..Cleaner::default() };
    assert_eq!(cleaned(".npmrc", text, &mut cleaner).unwrap(), text);
    assert_eq!(cleaned(".npmrc", text, &mut Cleaner::default()).unwrap(), "");
}

#[test]
fn a_character_reference_hides_no_password() {
    let text = "<settings><url>https://me:zq&#64;r.example/a&amp;b</url></settings>";
    let text = cleaned(".m2/settings.xml", text, &mut Cleaner::default()).unwrap();
    assert!(text.contains("<url>https://r.example/a&amp;b</url>"), "{text}");
}

#[test]
fn only_a_copy_that_nobody_has_edited_is_replaceable() {
    let home = Path::new("/home/u");
    for file in ALL.iter().flat_map(|it| it.settings) {
        let copy = copies::sealed(file.format, "first\nsecond\n");
        assert!(Existing::Text(copy.clone()).is_replaceable(file, home), "{}", file.path);
        for edited in [format!("{copy}own\n"), copy.replace("first", "own"), "own\n".to_owned()] {
            assert!(!Existing::Text(edited).is_replaceable(file, home), "{}", file.path);
        }
    }
}

#[test]
fn damaged_files_are_withheld() {
    for (path, text) in [
        (".m2/settings.xml", "<settings><a></settings>"),
        (".m2/settings.xml", "<!DOCTYPE a><settings></settings>"),
        (".m2/settings.xml", "<settings><a>&own;</a></settings>"),
        (".gradle/init.gradle", "maven { credentials { password = 'word' } }"),
        (".gradle/init.gradle", "maven { url 'https://r.example/s3cr3t' }"),
        (".bunfig.toml", "token = "),
        (".condarc", "only a token"),
    ] {
        assert_eq!(cleaned(path, text, &mut Cleaner::default()), None, "{text}");
    }
}

#[test]
fn installs_are_watched_only_where_the_image_serves_them() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let installed = [".m2/repository", "micromamba/envs/ml/conda-meta"];
    for path in installed {
        fs::create_dir_all(home.join(path)).unwrap();
    }

    let places = watch::Places::in_home(home);
    let watched = [places.directories, places.trees].concat();
    assert!(installed.iter().all(|path| watched.contains(&home.join(path))));
    for path in watched {
        assert!(crate::spec::host::is_served(&path, Some(home)), "{}", path.display());
    }
}
