//! The examples at the end of the main commands' help.

pub(super) const RUN: &str = "\
Examples:
  # Run the tests in this folder's sandbox, creating it on first use
  tow run cargo test
  # Use a temporary sandbox with a specific image and size
  tow run --rm --image python:3.12 --cpus 4 --memory 8g -- python main.py
  # Train on two H100 GPUs, and stop the sandbox once they are idle
  tow run --gpus H100:2 --gpu-idle 15m python train.py
  # Queue a job that runs even if this machine is turned off
  tow run --job --gpus 1 --image trainer python train.py
  # Reach only package registries and one API, with a key that stays outside
  tow run --policy dev --allow api.example.com --secret API_KEY ./agent
  # Start a server in the background and publish its port
  tow run -d -p 8080 -- python3 -m http.server 8080";

pub(super) const AGENT: &str = "\
Examples:
  # Start Claude Code, with access to this folder and its API only
  tow agent claude
  # Work on a branch, beside your checkout and other agents
  tow agent claude --branch fix-parser
  # Work on a private copy of the folder, for `tow diff --folder` and `tow apply`
  tow agent claude --private
  # Let Codex install packages too, and give it one task
  tow agent codex --policy dev -- exec 'fix the failing test'";

pub(super) const EVENTS: &str = "\
Examples:
  # Follow everything that this folder's sandbox does
  tow events -f
  # Show the files and hosts of the last ten minutes
  tow events web --kind file,net --since 10m
  # List the removed sandboxes that still have events
  tow events --removed";

pub(super) const TRACE: &str = "\
Examples:
  # Run a build in a temporary sandbox, then see what it did
  tow run --rm --name build make
  tow trace build";

pub(super) const EXEC: &str = "\
Examples:
  # Run a command in the sandbox named web
  tow exec web -- ls -l
  # Run as root, with an environment variable
  tow exec -u root -e DEBIAN_FRONTEND=noninteractive web -- apt-get update";

pub(super) const CREATE: &str = "\
Examples:
  # Create a named sandbox that stops two hours after each start
  tow create --name web --image debian:12 --timeout 2h
  # Create ten sandboxes without network access
  tow create -n 10 --image debian:12 --policy none";

pub(super) const SHELL: &str = "\
Examples:
  # Open a shell in this folder's sandbox
  tow shell
  # Create this folder's sandbox from an image, and open a shell in it
  tow shell --image debian:12
  # Open a root shell in the sandbox named web
  tow shell -u root web";

pub(super) const LOGS: &str = "\
Examples:
  # Show the last 20 lines of the sandbox named web, then follow its output
  tow logs --tail 20 -f web
  # Show the last ten minutes, with the time of each line
  tow logs --since 10m --timestamps web
  # Show the output of one of the commands that `tow top --commands web` lists
  tow logs --exec exec_01k7m3v9x2q8r5t6w4y0z1b2c3 web";

pub(super) const KILL: &str = "\
Examples:
  # Stop the sandbox named web without waiting for its processes
  tow kill web
  # Tell its server to reload
  tow kill --signal HUP web
  # End one of the commands that `tow top --commands web` lists, and keep the sandbox running
  tow kill --exec exec_01k7m3v9x2q8r5t6w4y0z1b2c3 web";

pub(super) const WAIT: &str = "\
Examples:
  # Wait for the job named train, and bring its results to the folder
  tow wait train
  # Wait for two jobs, and exit with the status of the first that failed
  tow wait small large";

pub(super) const BUILD: &str = "\
Examples:
  # Build this directory's Dockerfile as the project's image app:1
  tow build -t app:1 .
  # Build one stage of another Dockerfile, with an argument
  tow build -t app:test -f ci/Dockerfile --target test --build-arg PYTHON=3.12 .";

pub(super) const DOCKER: &str = "\
Examples:
  # Serve the daemon of the sandbox named web as the Docker context tow-web
  tow docker web
  # Run local tests whose containers start in this folder's sandbox
  tow docker -- pytest";

pub(super) const CP: &str = "\
Examples:
  # Copy a file into the sandbox named web
  tow cp data.csv web:/tmp/data.csv
  # Copy a directory out of it
  tow cp web:/var/log ./logs";

pub(super) const PORTS: &str = "\
Examples:
  # List the ports of the sandbox named web
  tow ports web
  # Publish its port 8080 at localhost:3000, then unpublish it
  tow ports web --publish 3000:8080
  tow ports web --unpublish 3000:8080";

pub(super) const DIFF: &str = "\
Examples:
  # List the files and packages that `tow save` would add to the image
  tow diff
  # Review what a private sandbox would change in your folder, before `tow apply`
  tow diff --folder";

pub(super) const SYNC: &str = "\
Examples:
  # Sync now and list the paths that were not synced
  tow sync
  # Show why a path is or is not synced
  tow sync why target
  # Resolve a conflict in favour of the local version
  tow sync resolve src/main.rs --keep mine";

pub(super) const SAVE: &str = "\
Examples:
  # Save the sandbox named web as an image, then start a sandbox from it
  tow save web web-base:v1
  tow create --image web-base:v1
  # Include the synced folder in the image
  tow save --with-folder web web-app:v1
  # Sign the image, and attach its SBOM and provenance
  tow save --attest web web-app:v1";

pub(super) const APPLY: &str = "\
Examples:
  # Work on a private copy of the folder, read the changes, then merge them
  tow run --private --name try -- ./agent
  tow diff try --folder
  tow apply try
  # Bring its commits and its other changes to a new branch instead
  tow apply try --branch fix-parser";

pub(super) const FAN: &str = "\
Examples:
  # Make eight attempts from the sandbox named work, and test each result
  tow fan work -n 8 --cmd ./agent --check ./test
  # Make one attempt per prompt, and stop at the first that passes
  tow fan work --each prompts/*.md --cmd ./agent --check ./test --stop-on first-pass
  # Read the changes of the third attempt, then merge them
  tow fan diff work 3
  tow fan apply work 3";

pub(super) const SLEEP: &str = "\
Examples:
  # Free the memory of this folder's sandbox; the next command wakes it
  tow sleep
  # Let it fall asleep by itself after ten minutes without use
  tow run --idle 10m -- true";

pub(super) const FORK: &str = "\
Examples:
  # Fork the sandbox named web and name the fork
  tow fork web --name experiment
  # Create four forks
  tow fork web -n 4";

pub(super) const IMAGE: &str = "\
Examples:
  # Pull an image from a registry
  tow image pull debian:12
  # Import an archive written by `docker save`
  tow image import app.tar app:v1
  # Sign an image, check it, and print what it contains and how it was created
  tow image attest app:v1
  tow image verify app:v1
  tow image sbom app:v1 --format spdx
  tow image provenance app:v1
  # Keep the vulnerability database current, then fail if an image has serious findings
  tow image db refresh
  tow image scan app:v1 --fail-on high
  # Remove the packages that an image's test does not use
  tow image harden app:v1 app:v1-min --test /app/selftest
  # Move a saved image to a patched base
  tow image rebase app:v1 app:v2 --onto debian:12 --test /app/selftest
  # List images
  tow image ls";

pub(super) const E2B: &str = "\
Examples:
  # Build the templates that the SDKs start by default
  tow e2b setup
  # Print the variables for `eval`, after which the SDKs in that shell use this cluster
  tow e2b env
  # Get a key for CI whose sandboxes have a policy and a secret
  tow e2b env --ttl 2h --policy dev --secret GITHUB_TOKEN --json";

pub(super) const KEY: &str = "\
Examples:
  # Print the public key, for cosign or another cluster's policy
  tow key export
  # Replace the key, and sign an image with the new one
  tow key rotate
  tow image attest --resign app:v1";

pub(super) const PROJECT: &str = "\
Examples:
  # Create a project with a quota, and let a user join it
  tow project create ml
  tow quota set ml --cpus 64
  tow project add-user ml ada
  tow token create --name ada";

pub(super) const POOL: &str = "\
Examples:
  # Create a pool that scales between 0 and 8 nodes
  tow pool create gpu --max 8 --release-after 10m

  # Keep two nodes ready, and label all nodes of the pool
  tow pool set gpu --min 2 --label disk=nvme";

pub(super) const POLICY: &str = "\
Examples:
  # Create a policy, test it and use it
  tow policy apply corp corp.policy.toml
  tow policy check corp GET https://api.example.com/repos/acme/app
  tow run --policy corp -- make test
  # Let the sandbox named web reach one more host for an hour
  tow policy allow web db.example.com:5432 --ttl 1h
  # Draft a policy from the destinations that it reached
  tow policy suggest web
  # As an operator, bound all policies of a project
  tow policy ceiling set ceiling.policy.toml --project ml";

pub(super) const MCP: &str = "\
Examples:
  # Let Claude Code create sandboxes that reach only package registries and git hosts
  tow mcp install claude -- --policy dev
  # Let an agent use the sandbox named web and no other, over HTTP
  tow mcp serve --listen 7412 --sandbox web --max-sandboxes 0";

pub(super) const CONSOLE: &str = "\
Examples:
  # Open the console in a browser, logged in
  tow console
  # Print the one-time link, for a browser on another machine
  tow console --print-url
  # Get a bearer token for the HTTP API
  tow console --print-token";

pub(super) const APPROVE: &str = "\
Examples:
  # Approve the connection that the sandbox named web waits for
  tow approve web
  # Approve one destination for ten minutes
  tow approve web storage.example.com:443 --ttl 10m";

pub(super) const SERVICE: &str = "\
Examples:
  # Start PostgreSQL for this folder's sandbox, whose commands then get $DATABASE_URL
  tow service add postgres
  # Start any other server
  tow service add registry.example.com/search:2 --port 9200 --memory 2g";

pub(super) const SHARE: &str = "\
Examples:
  # Print a private URL for port 5173 of this folder's sandbox
  tow share 5173
  # Open port 3000 of the sandbox web to anybody for an hour
  tow share web 3000 --public --ttl 1h
  # Revoke the previews of port 5173
  tow share rm 5173";

pub(super) const CHECKPOINT: &str = "\
Examples:
  # Save the disks of this folder's sandbox before a risky step
  tow checkpoint --name before-upgrade
  # List the checkpoints of the sandbox web
  tow checkpoint ls web
  # Create another sandbox from a checkpoint
  tow create --from before-upgrade --name copy";

pub(super) const RESTORE: &str = "\
Examples:
  # Take this folder's sandbox back to your newest checkpoint of it
  tow restore
  # Go back to a checkpoint, without keeping the current disks
  tow restore before-upgrade --discard";

pub(super) const MOVE: &str = "\
Examples:
  # Move the sandbox web to another node
  tow move web --node n2
  # Continue on a GPU
  tow move web --pool gpu --gpus H100:1
  # Continue in the cluster of the context prod, and come back
  tow move web --to prod
  tow --context prod move web --to embedded";

pub(super) const DISK: &str = "\
Examples:
  # Send a directory once, and read it in any number of sandboxes
  tow disk put data reviews
  tow run --disk-mount reviews:/data:ro python train.py
  # Create a disk, and fill it in a sandbox
  tow disk create datasets --size 200g
  tow run --rm --disk-mount datasets:/data ./download.sh
  # Give any number of sandboxes a private copy
  tow run --disk-mount datasets:/data:clone python train.py";

pub(super) const SECRET: &str = "\
Examples:
  # Store a key, typing it at the prompt
  tow secret set API_KEY --host api.example.com
  # Give a sandbox a placeholder for it in $API_KEY
  tow run --secret API_KEY -- ./agent
  # Rotate it; running sandboxes use the new value
  tow secret set API_KEY --from-file new-key.txt";

pub(super) const SSH_CONFIG: &str = "\
Examples:
  # Add the configuration to ~/.ssh; `ssh web.tow` then reaches the sandbox named web
  tow ssh-config
  # Always use the context named work, instead of the current one
  tow ssh-config --context work";

pub(super) const AUDIT: &str = "\
Examples:
  # See who has entered the sandbox web
  tow audit ls web --action sandbox.enter
  # Export the log, and check later that nobody has changed the file
  tow audit export -o audit-1.jsonl
  tow audit verify audit-1.jsonl";

pub(super) const LOGIN: &str = "\
Examples:
  # Join a cluster with a token from `tow token create`
  tow login cluster.example.com:7420 --token-file token.txt
  # Sign on with your organisation's identity provider
  tow login --sso https://towline.example.com
  # Store the cluster as the context named work
  tow login cluster.example.com:7420 --token-file token.txt --name work";

pub(super) const UP: &str = "\
Examples:
  # Make a cluster of a machine that you can reach with ssh
  tow up --host me@gpu1.example
  # Add a rented GPU machine, which has no KVM
  tow up --host me@gpu2.example --isolation process
  # Run on this machine, in the background until `tow down`
  tow up --detach
  # Run in the foreground and show the servers' logs
  tow up -v";

#[cfg(test)]
mod tests {
    use crate::cli;

    #[test]
    fn every_example_parses() {
        let mut checked = 0;
        for command in cli::command().get_subcommands() {
            let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for line in text.lines().filter(|line| line.starts_with("  tow ")) {
                let parsed = cli::parse_all(line.split_whitespace().map(Into::into));
                assert!(parsed.is_ok(), "{line}: {parsed:?}");
                checked += 1;
            }
        }
        assert!(checked > 0);
    }
}
