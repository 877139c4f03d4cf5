"""The ways in which a folder can belong to a git repository.

Each script runs in an empty directory, and makes `app` in it a checkout of the branch `main`. Where git allows it, the
other checkouts have uncommitted work, which no step in `app` may disturb.
"""
import dataclasses

FUNCTIONS = """
repository() {
  git init -q -b "$2" "$1"; echo "$1" >"$1/README"; git -C "$1" add README; git -C "$1" commit -qm start
}
work_in() {
  echo staged >"$1/staged"; git -C "$1" add staged; echo edited >>"$1/README"; echo untracked >"$1/untracked"
}
"""


@dataclasses.dataclass(frozen=True)
class Layout:
    script: str
    # The repository tracks files outside the folder, which the sandbox's index marks as skipped.
    is_subdirectory: bool = False


LINKED_WORKTREE = Layout(FUNCTIONS + """
repository first trunk
git -C first worktree add -q -b main ../app
git -C first worktree add -q ../sibling
work_in first; work_in sibling
""")

SUBDIRECTORY = Layout(FUNCTIONS + """
repository . main
mkdir app service; touch app/towline.toml; echo service >service/code; echo /sibling >.gitignore
git add -A; git commit -qm outside
git worktree add -q sibling; work_in sibling
""", is_subdirectory=True)

SUBMODULE = Layout(FUNCTIONS + """
repository . trunk; repository origin main; echo /origin >.gitignore
for name in app sibling; do git -c protocol.file.allow=always submodule -q add "$PWD/origin" $name; done
git add -A; git commit -qm submodules
work_in .; work_in sibling
""")

BARE_WORKTREE = Layout(FUNCTIONS + """
repository origin main
git clone -q --bare origin bare.git
git -C bare.git worktree add -q ../app main
git -C bare.git worktree add -q ../sibling
work_in sibling
""")

# The lender has both packed and loose objects.
ALTERNATES = Layout(FUNCTIONS + """
repository lender main; git -C lender gc -q
echo loose >>lender/README; git -C lender commit -qam loose
git clone -q --shared lender app
work_in lender
""")
