import { Link } from "wouter";

import { SLOW_INTERVAL, useCursor, usePolled } from "../api/cache";
import { api } from "../api/client";
import { Search, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { PAGE_SIZE, Pager, Table } from "../components/Table";
import { Relative } from "../components/values";
import { bytes, count, mib } from "../format";
import { paths } from "../paths";

export function Disks() {
  const filters = useFilters("q");
  const cursor = useCursor(filters.values);
  const params = { query: { ...filters.values, limit: PAGE_SIZE, after: cursor.after } };
  const call = (signal: AbortSignal) => api.GET("/api/v1/disks", { params, signal });
  const query = usePolled(["disks", params], call, SLOW_INTERVAL);
  return (
    <Page title="Named disks" description="Disks that outlive their sandboxes.">
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search disks by name" />
      </div>
      <Loaded query={query}>
        {(page) => (
          <div className="card">
            <Table
              name="Named disks"
              rows={page.items}
              rowKey={(disk) => disk.id}
              empty={
                <Empty title={filters.isEmpty ? "No named disks" : "No disks match"}>
                  Add one with <code>tow disk create</code>.
                </Empty>
              }
              columns={[
                {
                  name: "Name",
                  kind: "wrap",
                  cell: ({ name, lost }) => (
                    <>
                      {name} {lost && <span className="badge bad">Lost</span>}
                    </>
                  ),
                },
                { name: "Project", cell: (disk) => disk.project },
                {
                  name: "Writer",
                  cell: ({ writer, writer_id }) =>
                    writer_id && <Link href={paths.sandbox(writer_id)}>{writer}</Link>,
                },
                { name: "Clones", kind: "number", cell: (disk) => count(disk.clones) },
                { name: "Size", kind: "number", cell: (disk) => mib(disk.size_mib) },
                { name: "Stored", kind: "number", cell: (disk) => bytes(disk.stored_bytes) },
                {
                  name: "Saved",
                  kind: "number",
                  cell: ({ saved_ms }) =>
                    saved_ms === null ? "Never" : <Relative ms={saved_ms} />,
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
