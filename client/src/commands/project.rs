//! `tow project`: manages projects, which own sandboxes, image names and a quota, and their users.

use clap::{Args, Subcommand};
use towline_proto::v1::{ProjectSpec, TokenRole, UserSpec};
use towline_sdk::admin::{Expect, Object};
use towline_sdk::human;
use towline_sdk::views::ProjectView;

use crate::args::UserRole;
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::operator::OperatorArgs;
use crate::output::lines::describe_left_behind;

/// Maximum number of user names in a row of the table. JSON has all.
const USERS_NAMED: usize = 5;

/// Subcommands of `tow project`.
#[derive(Debug, Subcommand)]
pub enum ProjectVerb {
    /// Create a project
    Create(ProjectCreateArgs),
    /// List projects with their users; users see only their own
    Ls(ProjectLsArgs),
    /// Remove an empty project and its quota
    Rm(ProjectRmArgs),
    /// Create a user in a project, or move an existing user to it
    AddUser(ProjectAddUserArgs),
}

/// Arguments of `tow project create`.
#[derive(Debug, Args)]
pub struct ProjectCreateArgs {
    /// Name of the project: letters, digits, `-`, `_` and `.`
    #[arg(value_name = "NAME")]
    pub name: String,
    /// A description, shown by `tow project ls`
    #[arg(long, value_name = "TEXT")]
    pub description: Option<String>,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow project ls`.
#[derive(Debug, Args)]
pub struct ProjectLsArgs {
    /// Print one JSON object per project
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow project rm`.
#[derive(Debug, Args)]
pub struct ProjectRmArgs {
    /// Name of the project
    #[arg(value_name = "NAME")]
    pub name: String,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// Arguments of `tow project add-user`.
#[derive(Debug, Args)]
pub struct ProjectAddUserArgs {
    /// Name of the project
    #[arg(value_name = "PROJECT")]
    pub project: String,
    /// Name of the user
    #[arg(value_name = "USER")]
    pub user: String,
    /// Role to assign; defaults to `user` for a new user, and otherwise stays unchanged
    #[arg(long, value_enum)]
    pub role: Option<UserRole>,
    #[command(flatten)]
    operator: OperatorArgs,
}

impl ProjectVerb {
    pub(crate) fn json(&self) -> bool {
        matches!(self, Self::Ls(ProjectLsArgs { json: true, .. }))
    }
}

pub(super) async fn run(verb: ProjectVerb, env: &Env) -> Outcome {
    match verb {
        ProjectVerb::Create(args) => {
            let admin = args.operator.connect(env).await?;
            let spec = ProjectSpec { description: args.description.unwrap_or_default() };
            admin.put(&args.name, spec, Expect::Absent).await?;
            env.printer.hint(format!("`tow project add-user {} USER` adds a user", args.name));
        }
        ProjectVerb::Ls(args) => list(&args, env).await?,
        ProjectVerb::Rm(args) => {
            let admin = args.operator.connect(env).await?;
            admin.delete::<ProjectSpec>(&args.name, Expect::Any).await?;
        }
        ProjectVerb::AddUser(args) => Box::pin(add_user(&args, env)).await?,
    }
    Ok(Exit::OK)
}

async fn add_user(args: &ProjectAddUserArgs, env: &Env) -> anyhow::Result<()> {
    let admin = args.operator.connect(env).await?;
    let before = admin.get::<UserSpec>(&args.user).await?;
    let assigned = before.as_ref().map_or(TokenRole::User, |user| user.spec.role());
    let role = args.role.map_or(assigned, TokenRole::from);
    let spec = UserSpec { project: args.project.clone(), role: role.into() };
    let expect = before.as_ref().map_or(Expect::Absent, |user| Expect::Version(user.version));
    admin.put(&args.user, spec, expect).await?;
    let user = &args.user;
    match before {
        None => env.printer.note(format!(
            "created user `{user}`; `tow token create --name {user}` lets them log in"
        )),
        Some(before) if before.spec.project != args.project => env.printer.note(format!(
            "moved `{user}` from project `{}`",
            human::printable(&before.spec.project)
        )),
        Some(_) => return Ok(()),
    }
    describe_left_behind(user, &admin.left_behind(user, &args.project).await?, &env.printer);
    Ok(())
}

async fn list(args: &ProjectLsArgs, env: &Env) -> anyhow::Result<()> {
    let admin = args.operator.connect(env).await?;
    let (projects, users) = (admin.list::<ProjectSpec>().await?, admin.list::<UserSpec>().await?);
    let views: Vec<ProjectView> = projects.iter().map(|project| view(project, &users)).collect();
    match env.printer.json() {
        true => views.iter().try_for_each(|project| env.printer.view(project))?,
        false => table(&views).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    Ok(())
}

fn view(project: &Object<ProjectSpec>, users: &[Object<UserSpec>]) -> ProjectView {
    let users = users.iter().filter(|user| user.spec.project == project.name);
    let mut view = ProjectView::from(&project.status);
    view.description = Some(project.spec.description.clone());
    view.users = Some(users.map(|user| user.name.clone()).collect());
    view
}

fn table(projects: &[ProjectView]) -> Vec<String> {
    let mut rows =
        vec![["PROJECT", "SANDBOXES", "USERS", "DESCRIPTION"].map(str::to_owned).to_vec()];
    rows.extend(projects.iter().map(|project| {
        let users = match project.users.as_deref().unwrap_or_default() {
            [] => "-".to_owned(),
            users if users.len() <= USERS_NAMED => users.join(", "),
            users => format!(
                "{} and {} more",
                users[..USERS_NAMED].join(", "),
                users.len() - USERS_NAMED
            ),
        };
        vec![
            project.name.clone(),
            project.used.sandboxes.unwrap_or(0).to_string(),
            users,
            project.description.clone().unwrap_or_default(),
        ]
    }));
    human::table(&rows)
}
