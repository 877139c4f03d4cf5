import { Link } from "wouter";

import { useCursor, useLive } from "../api/cache";
import { api } from "../api/client";
import { useSession } from "../api/login";
import type { NodeItem } from "../api/types";
import { CAPACITY_COLUMNS } from "../components/Capacity";
import { Applied, Choice, Search, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { Pager, Table } from "../components/Table";
import { Meter, Status } from "../components/values";
import { milli } from "../format";
import { paths } from "../paths";
import { NodeActions } from "./NodeActions";

export const NODE_STATUSES = ["ready", "cordoned", "draining", "suspect", "lost"] as const;

export function NodeStatus({ node }: { node: NodeItem }) {
  return (
    <Status status={node.status === "draining" && node.drain?.done ? "drained" : node.status} />
  );
}

export function gpuTotals({ gpus }: NodeItem) {
  return {
    used: gpus.reduce((sum, gpu) => sum + gpu.reserved_milli, 0),
    total: 1000 * gpus.length,
  };
}

export function Nodes() {
  const { isOperator } = useSession();
  const filters = useFilters("q", "status", "pool");
  const cursor = useCursor(filters.values);
  const status = NODE_STATUSES.find((it) => it === filters.values.status);
  const params = { query: { ...filters.values, status, after: cursor.after } };
  const query = useLive(["nodes", params], (signal) =>
    api.GET("/api/v1/nodes", { params, signal }),
  );
  return (
    <Page title="Nodes">
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search by name, pool, label or GPU" />
        <Choice filters={filters} name="status" any="Any status" options={NODE_STATUSES} />
        <Applied filters={filters} name="pool" />
      </div>
      <Loaded query={query}>
        {(page) => (
          <div className="card">
            <Table
              name="Nodes"
              rows={page.items}
              rowKey={(node) => node.id}
              empty={<Empty title={filters.isEmpty ? "No nodes have joined" : "No nodes match"} />}
              columns={[
                { name: "Name", cell: ({ name }) => <Link href={paths.node(name)}>{name}</Link> },
                { name: "Status", cell: (node) => <NodeStatus node={node} /> },
                { name: "Pool", cell: (node) => node.pool },
                ...CAPACITY_COLUMNS,
                page.items.some((node) => node.gpus.length > 0) && {
                  name: "GPU reserved",
                  cell: (node) =>
                    node.gpus.length > 0 && <Meter {...gpuTotals(node)} format={milli} />,
                },
                isOperator && {
                  name: "Actions",
                  kind: "actions",
                  cell: (node) => <NodeActions node={node} />,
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
