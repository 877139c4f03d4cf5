//! `tow image build-base`: builds hardened bases and their build variants on the cluster.

use clap::Args;
use clap::builder::PossibleValuesParser;
use serde_json::json;
use towline_policy::Pattern;
use towline_proto::v1;
use towline_supply_chain::bases::{Build, Mirrors, Options, RECIPES, parse_mirror};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::default_templates::DEFAULT_BASE;
use towline_workspace::spec::SpecOptions;
use towline_workspace::{parse, spec};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json::image_record;

/// Arguments of `tow image build-base`.
#[doc(hidden)] // internal
#[derive(Debug, Args)]
pub struct BuildBaseArgs {
    /// Bases to build, each as hardened-RECIPE and hardened-RECIPE:dev
    #[arg(required = true, value_name = "RECIPE", value_parser = recipe_names())]
    recipes: Vec<String>,
    /// Image of Debian 13 to start from
    #[arg(long, value_name = "REF", default_value = DEFAULT_BASE)]
    image: String,
    /// Mirror of Debian's packages [default: the image's sources]
    #[arg(long, value_name = "URL", value_parser = parse_mirror)]
    debian_mirror: Option<String>,
    /// Mirror of Debian's security updates [default: --debian-mirror with `-security` added]
    #[arg(long, value_name = "URL", requires = "debian_mirror", value_parser = parse_mirror)]
    security_mirror: Option<String>,
    /// Mirror of the releases of Node.js [default: the Node.js project's site]
    #[arg(long, value_name = "URL", value_parser = parse_mirror)]
    node_mirror: Option<String>,
    /// Registry from which Yarn comes [default: the public one]
    #[arg(long, value_name = "URL", value_parser = parse_mirror)]
    npm_registry: Option<String>,
    /// Policy of the sandbox that installs the packages [default: public]
    #[arg(long, value_name = "NAME", value_parser = spec::policy)]
    policy: Option<String>,
    /// Allow a destination in addition to the policy's (repeatable)
    #[arg(long, value_name = "HOST", value_parser = Pattern::parse)]
    allow: Vec<Pattern>,
    /// Number of virtual CPUs for the build
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    cpus: Option<u32>,
    /// Memory size for the build, for example 4g
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_mib)]
    memory: Option<u64>,
    /// Disk size for the build, for example 40g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    disk: Option<u64>,
    /// Build on a node in this pool
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Isolation for the build: `vm`, or `process` on nodes that allow it
    #[arg(long, value_name = "KIND", value_parser = spec::isolation)]
    isolation: Option<v1::Isolation>,
    /// Print one JSON object per recipe
    #[arg(long)]
    pub(super) json: bool,
}

fn recipe_names() -> PossibleValuesParser {
    PossibleValuesParser::new(RECIPES.iter().map(|recipe| recipe.name))
}

impl BuildBaseArgs {
    fn to_options(&self) -> Options {
        let mut sandbox = SpecOptions::default();
        sandbox.policy.clone_from(&self.policy);
        sandbox.allow.clone_from(&self.allow);
        sandbox.cpus = self.cpus;
        sandbox.memory = self.memory;
        sandbox.disk = self.disk;
        sandbox.pool.clone_from(&self.pool);
        sandbox.isolation = self.isolation;

        let mirrors = Mirrors {
            debian: self.debian_mirror.clone(),
            debian_security: self.security_mirror.clone(),
            node: self.node_mirror.clone(),
            npm: self.npm_registry.clone(),
        };
        Options { image: self.image.clone(), mirrors, sandbox }
    }
}

pub(super) async fn run(args: BuildBaseArgs, env: &Env) -> Outcome {
    let options = args.to_options();
    let cluster = Cluster::open(env, Start::Always).await?;

    for recipe in RECIPES.iter().filter(|recipe| args.recipes.iter().any(|it| it == recipe.name)) {
        let build = Build { cluster: &cluster, recipe, options: &options, frontend: env };
        // The box keeps the build out of the future of every other command.
        let base = Box::pin(build.run()).await?;

        if env.printer.json() {
            env.printer.object(&json!({
                "schema": "towline.base/1",
                "recipe": recipe.name,
                "image": image_record(&base.runtime),
                "dev": image_record(&base.dev),
            }))?;
        } else {
            for image in [&base.runtime, &base.dev] {
                env.printer.answer(format!("{} {}", image.name, image.digest))?;
            }
        }
    }
    Ok(Exit::OK)
}
