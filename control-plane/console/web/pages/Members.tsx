import { Link } from "wouter";

import { useHealth } from "../api/queries";
import type { Health, Member } from "../api/types";
import { Card, Page } from "../components/Page";
import { hasNoLeader, Problems } from "../components/Problems";
import { Empty, Loaded } from "../components/states";
import { Table } from "../components/Table";
import { Proportions, Relative, Status } from "../components/values";
import { count, date, duration, plural } from "../format";
import { paths } from "../paths";
import { Space } from "./DiskSpace";

export function Members() {
  return (
    <Page title="Members" description="The control plane needs a majority of its voting members.">
      <Loaded query={useHealth()}>
        {(health) => (
          <>
            <div className="columns">
              <Quorum health={health} />
              <Versions health={health} />
            </div>
            {hasNoLeader(health) ? (
              <Problems health={health} />
            ) : (
              <MemberTable members={health.members} />
            )}
            {health.members.length > 0 && <Backups members={health.members} />}
          </>
        )}
      </Loaded>
    </Page>
  );
}

export function Quorum({ health: { voters, reachable_voters } }: { health: Health }) {
  const majority = Math.floor(voters / 2) + 1;
  const spare = reachable_voters - majority;
  const counts = { reachable: reachable_voters, unreachable: voters - reachable_voters };
  return (
    <section className="card tile" aria-label="Quorum">
      <h2>Quorum</h2>
      <div className="figure">
        {reachable_voters} of {voters} <small>voters reachable</small>
      </div>
      <Proportions counts={Object.entries(counts)} />
      <div className="census">
        {spare < 0 && `Lost. A quorum needs ${plural(majority, "voter")}.`}
        {spare === 0 && "The cluster would not survive the loss of a voter."}
        {spare > 0 && `The cluster survives the loss of ${plural(spare, "voter")}.`}
      </div>
    </section>
  );
}

export function Versions({ health: { members, node_versions } }: { health: Health }) {
  // A member that answers without a version is older than the health report.
  const ofMembers = members
    .filter((member) => member.reachable)
    .map(({ version }) => version ?? "");
  const versions = [...new Set([...ofMembers, ...node_versions.map(({ version }) => version)])];
  versions.sort((one, other) => other.localeCompare(one, "en", { numeric: true }));
  if (versions.length === 0) return null;
  return (
    <section className="card tile" aria-label="Versions">
      <h2>Versions {versions.length > 1 && <span className="badge info">Mixed</span>}</h2>
      {versions.map((version) => {
        const memberCount = ofMembers.filter((found) => found === version).length;
        const nodes = node_versions.find((found) => found.version === version);
        return (
          <div key={version} className="figure">
            {version || "Unknown"}{" "}
            {memberCount > 0 && <small>{plural(memberCount, "member")} </small>}
            {nodes && (
              <small>
                <Link href={paths.nodes({ version })}>{plural(nodes.count, "node")}</Link>
              </small>
            )}
          </div>
        );
      })}
    </section>
  );
}

function MemberTable({ members }: { members: Member[] }) {
  return (
    <div className="card">
      <Table
        name="Members"
        rows={members}
        rowKey={(member) => member.name}
        empty={<Empty title="Only operators see the health of each member" />}
        columns={[
          { name: "Name", cell: (member) => member.name },
          {
            name: "Status",
            cell: ({ reachable }) => <Status status={reachable ? "reachable" : "unreachable"} />,
          },
          {
            name: "Role",
            cell: ({ leader, voter }) => (leader ? "Leader" : voter ? "Voter" : "Learner"),
          },
          { name: "Address", cell: (member) => member.address },
          { name: "Version", cell: (member) => member.version },
          { name: "Entries behind", cell: (member) => count(member.behind) },
          {
            name: "Disk used",
            cell: ({ file_system }) => file_system && <Space space={file_system} />,
          },
          {
            name: "Certificates expire",
            cell: ({ certificates }) =>
              certificates.length > 0 &&
              certificates.map(({ name, expires_ms }) => (
                <div key={name}>
                  <time>{date(expires_ms)}</time>{" "}
                  <span className="muted">
                    {name === "member" ? "member, renewed automatically" : name}
                  </span>
                </div>
              )),
          },
        ]}
      />
    </div>
  );
}

function Backups({ members }: { members: Member[] }) {
  return (
    <Card title="Backups">
      <Table
        name="Backups"
        rows={members.flatMap(({ name, backup }) => (backup ? [{ name, ...backup }] : []))}
        rowKey={(backup) => backup.name}
        empty={<p className="muted inset">No reachable member has a backup schedule.</p>}
        columns={[
          { name: "Member", cell: (backup) => backup.name },
          { name: "Destination", kind: "wrap", cell: (backup) => backup.destination },
          { name: "Interval", cell: (backup) => duration(backup.interval_ms) },
          {
            name: "Last success",
            cell: ({ last_success_ms }) =>
              last_success_ms ? <Relative ms={last_success_ms} /> : "None",
          },
          { name: "Error", kind: "wrap", cell: (backup) => backup.error },
        ]}
      />
    </Card>
  );
}
