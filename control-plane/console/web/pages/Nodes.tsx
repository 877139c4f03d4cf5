import { Link } from "wouter";

import { useCursor, useLive } from "../api/cache";
import { api } from "../api/client";
import { useSession } from "../api/login";
import type { NodeItem } from "../api/types";
import { CAPACITY_COLUMNS } from "../components/Capacity";
import { Applied, Choice, Search, Toggle, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { Pager, Table } from "../components/Table";
import { Meter, Status } from "../components/values";
import { milli } from "../format";
import { paths } from "../paths";
import { DiskPressure } from "./DiskSpace";
import { NodeActions } from "./NodeActions";

export const NODE_STATUSES = ["ready", "cordoned", "draining", "suspect", "lost"] as const;

export function NodeStatus({ node }: { node: NodeItem }) {
  return (
    <>
      <Status status={node.status === "draining" && node.drain?.done ? "drained" : node.status} />{" "}
      {node.disk_pressure && <DiskPressure />}
    </>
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
  const filters = useFilters("q", "status", "pool", "version", "disk_pressure");
  const cursor = useCursor(filters.values);
  const status = NODE_STATUSES.find((it) => it === filters.values.status);
  const disk_pressure = filters.values.disk_pressure ? true : undefined;
  const params = { query: { ...filters.values, status, disk_pressure, after: cursor.after } };
  const query = useLive(["nodes", params], (signal) =>
    api.GET("/api/v1/nodes", { params, signal }),
  );
  return (
    <Page title="Nodes">
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search by name, pool, label or GPU" />
        <Choice filters={filters} name="status" any="Any status" options={NODE_STATUSES} />
        <Toggle
          text="Only disk pressure"
          isOn={Boolean(disk_pressure)}
          onChange={(isOn) => filters.set("disk_pressure", isOn ? "true" : "")}
        />
        <Applied filters={filters} name="pool" />
        <Applied filters={filters} name="version" />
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
                { name: "Version", cell: (node) => node.version },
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
