import { Link } from "wouter";

import { useCursor, useLive } from "../api/cache";
import { api } from "../api/client";
import { useOverview } from "../api/queries";
import type { NodeItem } from "../api/types";
import { Search, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { Pager, Table } from "../components/Table";
import { Bar, Meter, Status } from "../components/values";
import { count, mib, milli } from "../format";
import { paths } from "../paths";

export function Gpus() {
  const models = useOverview().data?.latest.gpus ?? [];
  const filters = useFilters("q");
  const cursor = useCursor(filters.values);
  const params = { query: { ...filters.values, gpus: true, after: cursor.after } };
  const query = useLive(["nodes", params], (signal) =>
    api.GET("/api/v1/nodes", { params, signal }),
  );
  return (
    <Page title="GPUs">
      {models.length > 0 && (
        <div className="tiles sparse">
          {models.map(({ model, devices, unhealthy, reserved_milli }) => (
            <section key={model} className="card tile" aria-label={model}>
              <h2>
                <span>{model}</span>
                {unhealthy > 0 && <span className="badge bad">{count(unhealthy)} unhealthy</span>}
              </h2>
              <div className="figure">
                {milli(reserved_milli)}
                <small>of {count(devices)} reserved</small>
              </div>
              <Bar used={reserved_milli} total={1000 * devices} color="--series-4" />
            </section>
          ))}
        </div>
      )}
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search nodes by name, pool or GPU model" />
      </div>
      <Loaded query={query}>
        {({ items, next }) => (
          <div className="card">
            <GpuTable nodes={items} />
            <Pager cursor={cursor} page={{ items, next }} />
          </div>
        )}
      </Loaded>
    </Page>
  );
}

export function GpuTable({ nodes }: { nodes: NodeItem[] }) {
  return (
    <Table
      name="GPUs"
      rows={nodes.flatMap((node) => node.gpus.map((gpu) => ({ ...gpu, node: node.name })))}
      rowKey={(gpu) => `${gpu.node}/${gpu.id}`}
      empty={<Empty title="No GPUs found" />}
      columns={[
        { name: "Node", cell: ({ node }) => <Link href={paths.node(node)}>{node}</Link> },
        { name: "Device", cell: (gpu) => <code>{gpu.id}</code> },
        { name: "Model", cell: (gpu) => gpu.model },
        { name: "Memory", cell: (gpu) => gpu.memory_mib && mib(gpu.memory_mib) },
        { name: "Use", cell: (gpu) => (gpu.shared ? "Shared" : "Exclusive") },
        {
          name: "Reserved",
          cell: (gpu) => <Meter used={gpu.reserved_milli} total={1000} format={milli} />,
        },
        {
          name: "Health",
          kind: "wrap",
          cell: ({ problem }) => (
            <>
              <Status status={problem ? "unhealthy" : "healthy"} /> {problem}
            </>
          ),
        },
      ]}
    />
  );
}
