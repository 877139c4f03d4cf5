import { Link } from "wouter";

import { SLOW_INTERVAL, useCursor, usePolled } from "../api/cache";
import { api } from "../api/client";
import type { FileSystem, Health, NodeHealth } from "../api/types";
import { Search, useFilters } from "../components/filters";
import { Card, Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { PAGE_SIZE, Pager, Table } from "../components/Table";
import { Bar, Meter } from "../components/values";
import { bytes, label, percent, share } from "../format";
import { paths } from "../paths";

export function DiskSpace() {
  const filters = useFilters("q");
  const cursor = useCursor(filters.values);
  const params = { query: { ...filters.values, limit: PAGE_SIZE, after: cursor.after } };
  const call = (signal: AbortSignal) => api.GET("/api/v1/health/nodes", { params, signal });
  const query = usePolled(["disk-space", params], call, SLOW_INTERVAL);
  return (
    <Page
      title="Disk space"
      description="The real space on the nodes' file systems, fullest first."
    >
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search nodes by name" />
      </div>
      <Loaded query={query}>
        {(page) => (
          <div className="card">
            <Table
              name="Disk space"
              rows={page.items}
              rowKey={({ node }) => node}
              empty={<Empty title={filters.isEmpty ? "No nodes have joined" : "No nodes match"} />}
              columns={[
                { name: "Node", cell: ({ node }) => <Link href={paths.node(node)}>{node}</Link> },
                { name: "Used", kind: "wrap", cell: (health) => <FileSystems health={health} /> },
                { name: "Largest use", cell: largestUse },
                { name: "Used by Towline", kind: "number", cell: (health) => sum(health, "bytes") },
                {
                  name: "Reclaimable",
                  kind: "number",
                  cell: (health) => sum(health, "reclaimable_bytes"),
                },
              ]}
            />
            <Pager cursor={cursor} page={page} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}

const sum = ({ uses }: NodeHealth, key: "bytes" | "reclaimable_bytes") =>
  uses.length > 0 && bytes(uses.reduce((total, use) => total + use[key], 0));

const bySize = ({ uses }: NodeHealth) => uses.toSorted((one, other) => other.bytes - one.bytes);

/** Returns the part of the used space that Towline's own files do not explain. */
function otherFiles({ file_systems, uses }: NodeHealth) {
  const used = file_systems.reduce(
    (total, space) => total + space.total_bytes - space.available_bytes,
    0,
  );
  const own = uses.reduce((total, use) => total + use.bytes, 0);
  return {
    kind: "files of other programs",
    bytes: uses.length > 0 ? used - own : 0,
    reclaimable_bytes: 0,
  };
}

function largestUse(health: NodeHealth) {
  const [largest] = bySize(health);
  return largest && `${label(largest.kind)}, ${bytes(largest.bytes)}`;
}

export function DiskPressure() {
  return <span className="badge bad">Disk pressure</span>;
}

export function Space({
  space: { total_bytes, available_bytes, pressure },
}: {
  space: FileSystem;
}) {
  return (
    <>
      {pressure && <DiskPressure />}
      <Meter used={total_bytes - available_bytes} total={total_bytes} format={bytes} />
    </>
  );
}

function FileSystems({ health }: { health: NodeHealth }) {
  if (!health.reported) return <span className="muted">The node has sent no report.</span>;
  return health.file_systems.map((space) => (
    <div key={space.path}>
      <code className="muted">{space.path}</code> <Space space={space} />
    </div>
  ));
}

export function NodeSpace({ name }: { name: string }) {
  const call = (signal: AbortSignal) =>
    api.GET("/api/v1/health/nodes/{name}", { params: { path: { name } }, signal });
  return (
    <Card title="Disk space">
      <Loaded query={usePolled(["node-space", name], call, SLOW_INTERVAL)}>
        {(health) => (
          <>
            <div className="inset">
              <FileSystems health={health} />
            </div>
            <Table
              name="Uses of disk space"
              rows={[...bySize(health), otherFiles(health)].filter((use) => use.bytes > 0)}
              rowKey={(use) => use.kind}
              empty={null}
              columns={[
                { name: "Kind", cell: (use) => label(use.kind) },
                { name: "Size", kind: "number", cell: (use) => bytes(use.bytes) },
                {
                  name: "Reclaimable",
                  kind: "number",
                  cell: (use) => bytes(use.reclaimable_bytes),
                },
              ]}
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}

export function TotalSpace({ health }: { health: Health }) {
  const total = health.disk_total_bytes;
  const used = total - health.disk_available_bytes;
  if (total === 0) return null;
  return (
    <section className="card tile" aria-label="Disk used">
      <h2>Disk used</h2>
      <div className="figure">
        {percent(share(used, total))}
        <small>
          {bytes(used)} of {bytes(total)}
        </small>
      </div>
      <Bar used={used} total={total} />
      <Link className="census" href="/disk-space">
        Fullest nodes
      </Link>
    </section>
  );
}
