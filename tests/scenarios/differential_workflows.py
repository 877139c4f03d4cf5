"""Workflows with real tools. A step is a shell script, or a script and the exit status that it has."""
import dataclasses
import json

from differential_registry import URL

COMMIT = "git add -A; git commit -qm change"


@dataclasses.dataclass(frozen=True)
class Workflow:
    files: dict[str, str]
    steps: list[str | tuple[str, int]]
    # Prints the state that the steps change, and repairs nothing.
    probe: str = "git status --short"
    # Runs before the first commit.
    setup: str = ""
    # What a user runs locally when the sandbox has changed the dependencies.
    install: str = ""
    # Starts each script.
    environment: str = ""

    def replacing(self, old: str, new: str) -> "Workflow":
        """Returns this workflow with a text replaced in the steps that succeed."""
        steps = [step.replace(old, new) if isinstance(step, str) else step for step in self.steps]
        return dataclasses.replace(self, steps=steps)


PYTHON_FILES = {
    ".gitignore": ".venv\n__pycache__\n*.egg-info\n",
    "versions.py": """import importlib, importlib.util
for name in ['greeting', 'extra', 'leaf', 'member']:
    print(name, importlib.util.find_spec(name) and importlib.import_module(name).VERSION)
""",
    "test_app.py": """import unittest, greeting
class Greeting(unittest.TestCase):
    def test_version(self): self.assertEqual(greeting.VERSION, '2.0.0')
""",
    "packages/member/src/member/__init__.py": "VERSION = 'first'\n",
}
PYTHON_PROBE = ".venv/bin/python versions.py; ls .venv/bin"
EDIT_MEMBER = "echo \"VERSION = 'edited'\" >packages/member/src/member/__init__.py"


def pyproject(name: str, rest: str = "") -> str:
    return f'[project]\nname = "{name}"\nversion = "1.0"\nrequires-python = ">=3.11"\ndependencies = []\n{rest}'


def backend(package: str, module: str) -> str:
    return f'[build-system]\nrequires = ["{package}"]\nbuild-backend = "{module}"\n'


UV = Workflow(
    files=PYTHON_FILES | {"pyproject.toml": pyproject("app"),
                          "packages/member/pyproject.toml": pyproject("member", backend("uv_build", "uv_build"))},
    setup="uv add 'greeting<2'",
    steps=["uv add extra", ("uv run python -m unittest", 1), "uv add 'greeting>=2'", "uv remove extra",
           "uv run python -m unittest", COMMIT],
    probe=PYTHON_PROBE,
    install="uv sync",
)
UV_WORKSPACE = dataclasses.replace(
    UV,
    steps=["uv add --workspace ./packages/member", EDIT_MEMBER, "uv add --package member extra", "uv pip uninstall leaf",
           "uv sync", "rm -r .venv; uv sync --frozen", "uv remove member", "uv build --quiet packages/member", COMMIT],
)
PIP = Workflow(
    files=PYTHON_FILES | {"packages/member/pyproject.toml": pyproject("member", backend("setuptools", "setuptools.build_meta")),
                          "requirements.txt": "greeting==1.0.0\n"},
    setup="python3 -m venv --without-pip .venv; pip install -r requirements.txt",
    steps=["pip install extra; echo extra >>requirements.txt",
           "pip install --upgrade greeting; sed -i s/==1/==2/ requirements.txt",
           "pip install -e ./packages/member; echo '-e ./packages/member' >>requirements.txt", EDIT_MEMBER,
           "pip uninstall -y extra leaf; sed -i /extra/d requirements.txt", ".venv/bin/python -m unittest", COMMIT],
    probe=PYTHON_PROBE,
    install="python3 -m venv --clear --without-pip .venv; pip install -r requirements.txt",
    environment='pip() { python3 -m pip --python .venv/bin/python "$@"; }',
)
POETRY = Workflow(
    files=PYTHON_FILES | {
        "pyproject.toml": pyproject("app", "[tool.poetry]\npackage-mode = false\n"
                                    f'[[tool.poetry.source]]\nname = "loopback"\nurl = "{URL}/simple"\n'),
        "poetry.toml": "[virtualenvs]\nin-project = true\noptions.no-pip = true\n[keyring]\nenabled = false\n",
        "packages/member/pyproject.toml": pyproject("member", backend("poetry-core", "poetry.core.masonry.api")),
    },
    setup="poetry add 'greeting<2'",
    steps=["poetry add extra", "poetry add greeting@latest", "poetry add --editable ./packages/member", EDIT_MEMBER,
           "poetry remove extra", "poetry run python -m unittest", COMMIT],
    probe=PYTHON_PROBE,
    install="poetry sync",
)


def package(name: str, **fields: object) -> str:
    return json.dumps({"name": name, "version": "1.0.0", "private": True} | fields, indent=2) + "\n"


NODE_FILES = {
    ".gitignore": "node_modules\n.pnp.*\n.yarn\n",
    "package.json": package("root", workspaces=["packages/*"]),
    "packages/web/package.json": package("web", scripts={"test": "node test.js"}),
    "packages/web/test.js": "process.exit(require('greeting') === '2.0.0' ? 0 : 1);\n",
    "packages/web/versions.js": """for (const name of ['greeting', 'extra', 'member']) {
  try { console.log(name, require(name)); } catch { console.log(name, 'is missing'); }
}
""",
    "packages/member/package.json": package("member"),
    "packages/member/index.js": "module.exports = 'first';\n",
}
NODE_PROBE = "node packages/web/versions.js"
EDIT_PACKAGE = "echo \"module.exports = 'edited';\" >packages/member/index.js"

PNPM = Workflow(
    files=NODE_FILES | {"package.json": package("root"), "pnpm-workspace.yaml": "packages:\n  - packages/*\n"},
    setup="pnpm --filter web add greeting@1",
    steps=["pnpm --filter web add extra 'member@workspace:*'", "pnpm --filter web update --latest greeting",
           "pnpm --filter web remove extra", "pnpm --recursive test", COMMIT],
    probe=NODE_PROBE,
    install="pnpm install",
)
PNPM_REINSTALL = dataclasses.replace(
    PNPM,
    steps=["pnpm --filter web add 'member@workspace:*'", EDIT_PACKAGE, "pnpm add --workspace-root --save-dev extra",
           "rm -r node_modules packages/web/node_modules; pnpm install --frozen-lockfile",
           ("pnpm --recursive test", 1), "pnpm exec extra", "CI=true pnpm prune --prod", "CI=true pnpm install",
           COMMIT],
    install="CI=true pnpm install",
)
NPM = Workflow(
    files=NODE_FILES,
    setup="npm install -w web greeting@1",
    steps=["npm install -w web extra member", ("npm test -w web", 1), "npm install -w web greeting@2", EDIT_PACKAGE,
           "npm uninstall -w web extra", "npm ci", "npm test -w web", COMMIT],
    probe=NODE_PROBE,
    install="npm ci",
)
YARN = Workflow(
    files=NODE_FILES | {".yarnrc": f'registry "{URL}/npm/"\ndisable-self-update-check true\n'},
    setup="yarn workspace web add greeting@1",
    steps=["yarn workspace web add extra member@1.0.0", "yarn workspace web add greeting@2", EDIT_PACKAGE,
           "yarn workspace web remove extra", "yarn workspace web test", COMMIT],
    probe=NODE_PROBE,
    install="rm -rf node_modules packages/*/node_modules; yarn install --frozen-lockfile",
)
# Yarn's current versions install no `node_modules`, but a loader and archives.
BERRY = Workflow(
    files=NODE_FILES | {".yarnrc.yml": f"npmRegistryServer: {URL}/npm\nunsafeHttpWhitelist: [127.0.0.1]\n"
                                       "enableTelemetry: false\nenableGlobalCache: false\n"},
    setup="berry workspace web add greeting@1",
    steps=["berry workspace web add extra member", "berry up greeting", EDIT_PACKAGE,
           "berry workspace web remove extra", "berry workspace web test", COMMIT],
    probe=f"NODE_OPTIONS='--require ./.pnp.cjs' {NODE_PROBE}",
    install="berry install",
)

CARGO = Workflow(
    files={
        ".gitignore": "/target\n",
        ".cargo/config.toml": '[source.crates-io]\nreplace-with = "loopback"\n'
                              f'[source.loopback]\nregistry = "sparse+{URL}/cargo/"\n'
                              f'[registries.loopback]\nindex = "sparse+{URL}/cargo/"\n',
        "Cargo.toml": '[package]\nname = "app"\nversion = "1.0.0"\nedition = "2021"\n[workspace]\n',
        "src/main.rs": 'fn main() { println!("{}", greeting::VERSION); }\n',
    },
    setup="cargo add greeting@1; cargo fetch",
    steps=["cargo add extra; cargo build", "cargo add greeting@2; cargo update",
           "cargo new --lib member; cargo add --path member", "sed -i 's/{}/version {}/' src/main.rs",
           "cargo remove extra", "cargo test --workspace", COMMIT, "cargo vendor --respect-source-config", COMMIT],
    probe="cargo run --quiet --locked; cargo tree --quiet --locked",
)

# The objects are not ignored, so make decides by the modification times that sync carries.
MAKE = Workflow(
    files={
        "Makefile": "app: main.o word.o\n\tcc -o $@ $^\n%.o: %.c word.h\n\tccache cc -c $<\n",
        "main.c": '#include <stdio.h>\n#include "word.h"\nint main(void) { return printf("%s %d", word(), N) < 0; }\n',
        "word.c": 'const char *word(void) { return "one"; }\n',
        "word.h": "#define N 1\nconst char *word(void);\n",
    },
    steps=["make", "sed -i s/one/two/ word.c", "make", COMMIT, "sed -i s/1/2/ word.h", "make -j2", "git checkout word.h",
           "make", "touch main.c", "make", "rm app *.o; make", "echo broken >>word.c", ("make", 2)],
    probe="make --dry-run; ./app",
)

SOURCE_TREE = """mkdir -p a/deep/er a/empty; for n in 1 2 3 4 5 6; do echo $n >a/deep/$n; echo $n >a/deep/er/$n; done
echo run >a/tool; chmod 755 a/tool; echo private >'a/two words'; chmod 600 'a/two words'; ln -s deep/1 a/link
seq 100000 >a/large; touch -d 2001-01-01 a/deep/*"""
COPIES = Workflow(
    files={},
    setup=SOURCE_TREE,
    steps=["cp -al a b", "rsync -a --link-dest=../a a/ c/", "tar --sort=name -c a | tar -x --one-top-level=d",
           "rm -r b/deep; mv c/deep b/moved; rsync -a --delete d/a/ c/",
           "mv d/a e; rmdir d; echo file >d; rm e/tool; mkdir e/tool; ln -sfn large e/link"],
    probe="find . -name .git -prune -o -type f -exec cksum {} + | sort; stat -c %y [a-z]/deep/1",
)
MORE_COPIES = dataclasses.replace(
    COPIES,
    steps=["cp -a a b; cp -a a c", "echo 7 >b/deep/1; touch -r a/deep/1 b/deep/1",
           "rsync -a --checksum --inplace b/ c/", "mv b t; mv c b; mv t c", "chmod -R a-w b", "chmod -R u+w b; rm -r b",
           "rsync -a --backup --backup-dir=../old --delete --exclude=er --delete-excluded a/ c/",
           "cp -al c snapshot; tar -c c snapshot | tar -x --one-top-level=restored; rm -r c",
           "truncate -s 8M sparse; echo end >>sparse; cp --sparse=always sparse a/", "cp -rs $PWD/a/deep links",
           "ln -s missing dangling; touch \"$(printf 'new\\nline')\" \"$(printf 'not\\377text')\" ./-dash",
           "mv a/deep a/Deep; mv a/tool a/Tool; mkdir a/deep; cp -p a/Deep/1 a/deep/",
           "tar -cf a.tar a; tar -xf a.tar --overwrite; rm a.tar", "tar -cf /dev/null --remove-files restored"],
)
# Root may write to any directory, so only an ordinary user tests these steps fully.
READ_ONLY_COPIES = dataclasses.replace(
    COPIES,
    steps=["cp -a a b; chmod -R a-w b", "echo new >a/deep/7; chmod a-w a/deep",
           "chmod u+w b/deep; rm -f b/deep/2; mkdir b/deep/more; echo 8 >b/deep/8; chmod u-w b/deep",
           "chmod -R u+w b; rm -r b"],
)

GIT_FILES = {f"{folder}/{n}": f"{folder} {n}\n" for folder in ["api", "web", "docs"] for n in range(3)}
GIT_PROBE = "git status --short --branch; git log --all --format='%H %D'"
SPARSE = Workflow(
    files=GIT_FILES,
    steps=["git sparse-checkout set api", "echo edit >api/0; git commit -qam edit", "git sparse-checkout add web",
           "git sparse-checkout disable"],
    probe=GIT_PROBE,
)
SPARSE_INDEX = dataclasses.replace(
    SPARSE,
    setup="git commit -q --allow-empty -m empty",
    steps=["git switch -qc other; echo other >docs/0; git commit -qam other; git switch -q main",
           "git sparse-checkout set --sparse-index api", "echo edit >api/0; git commit -qam edit",
           "git merge -q --no-edit other", "git sparse-checkout set docs", "git reset -q --hard HEAD~",
           "git sparse-checkout set --no-cone '/*/1'", "git sparse-checkout disable"],
)
HISTORY = Workflow(
    files=GIT_FILES,
    steps=["git switch -qc other; echo theirs >api/0; git mv web site; git commit -qam theirs",
           "git switch -q main; echo ours >api/0; git commit -qam ours", ("git merge other", 1),
           "echo both >api/0; git commit -qa --no-edit", "git reset -q --hard HEAD~", ("git rebase other", 1),
           "echo both >api/0; git add api/0; GIT_EDITOR=true git rebase --continue",
           "echo stashed >docs/0; echo new >new; git stash -qu", "git tag -am tag v1; git gc -q", "git stash pop -q",
           "git add -N new; git update-index --assume-unchanged docs/1", "git branch -m other renamed",
           "git bisect start HEAD HEAD~2", "git bisect reset", "git reset -q --hard; git clean -qfdx"],
    probe=GIT_PROBE,
)
# Ends with a merge that one side starts and the other finishes.
SHORT_HISTORY = dataclasses.replace(HISTORY, steps=HISTORY.steps[:4])
SUBMODULES = Workflow(
    files=GIT_FILES | {".gitignore": "/seed\n"},
    setup="git init -q -b main seed; cd seed; echo 1 >file; git add file; git commit -qm library\n"
          "git bundle create -q ../library.bundle HEAD main; cd ..; rm -rf seed",
    steps=["git submodule -q add $PWD/library.bundle library", COMMIT,
           "cd library; echo 2 >file; git commit -qam second", COMMIT, "git checkout -q HEAD~; git submodule -q update",
           "git switch -q --recurse-submodules main", "git submodule -q deinit library",
           "git submodule -q update --init", "git mv library moved", "git commit -qm move; git rm -q moved"],
    probe=f"{GIT_PROBE}; git submodule status",
    environment="export GIT_ALLOW_PROTOCOL=file",
)
WORKTREES = Workflow(
    files=GIT_FILES,
    setup="echo /trees/*/scratch >.gitignore",
    steps=["git worktree add -q trees/one", "cd trees/one; echo one >api/0; git commit -qam one",
           "cd trees/one; echo staged >api/1; git add api/1", "git merge -q one", "git worktree add -q trees/two",
           "git worktree move trees/two trees/three", "git worktree remove --force trees/one",
           "rm -r trees/three; git worktree prune"],
    probe=f"{GIT_PROBE}; git worktree list",
)
REFUSED = "echo 'DO NOT COMMIT' >notes; git add notes; git commit -qm refused"
CHECK = "! git diff --cached | grep -q '^+DO NOT'"
HUSKY = Workflow(
    files={".husky/pre-commit": f"{CHECK}\n"},
    setup="husky",
    steps=[(REFUSED, 1), "echo fine >notes; git commit -qam accepted",
           "echo 'echo Checked >>\"$1\"' >.husky/commit-msg", COMMIT],
    probe=GIT_PROBE,
)
PRE_COMMIT = Workflow(
    files={".pre-commit-config.yaml": """repos:
  - repo: local
    hooks:
      - {id: marker, name: marker, language: pygrep, entry: 'DO NOT COMMIT', files: notes}
      - {id: spaces, name: spaces, language: system, entry: "sed -i 's/ *$//'", files: notes}
"""},
    steps=["pre-commit install", (REFUSED, 1), ("echo 'fine  ' >notes; git commit -qam fixed", 1),
           "git commit -qam fixed", "echo staged >notes; git add notes; echo unstaged >>notes; git commit -qm part",
           "pre-commit uninstall", REFUSED],
    probe=GIT_PROBE,
)

GIT = {"history": HISTORY, "sparse": SPARSE, "sparse_index": SPARSE_INDEX, "submodules": SUBMODULES,
       "worktrees": WORKTREES, "husky": HUSKY, "pre_commit": PRE_COMMIT}
# The sparse workflows are missing, because they remove files outside the folder, which no sandbox may do. Some commands
# work only at the top of the repository.
GIT_IN_SUBDIRECTORY = {
    # The status in a commit's template would say that the sandbox has a sparse checkout.
    "history": dataclasses.replace(
        HISTORY.replacing("git bisect", "git -C .. bisect"), setup="git config commit.status false"),
    # Adding, moving and removing a submodule write `.gitmodules`, which is outside the folder.
    "submodules": dataclasses.replace(
        SUBMODULES, setup=f"{SUBMODULES.setup}\n{SUBMODULES.steps[0]}", steps=SUBMODULES.steps[2:-2]),
    # Git would copy the patterns of the sandbox's sparse checkout to a new worktree, where they have no effect.
    "worktrees": WORKTREES.replacing("cd trees/one", "cd trees/one/app")
                          .replacing("git worktree add", "git -c core.sparseCheckout=false worktree add"),
    "husky": dataclasses.replace(HUSKY, setup="(cd ..; husky app/.husky)"),
    "pre_commit": PRE_COMMIT,
}
