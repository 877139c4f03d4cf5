import { Link } from "wouter";

import { useCursor, useLive } from "../api/cache";
import { api } from "../api/client";
import { useSession } from "../api/login";
import { printable } from "../api/printable";
import type { Project } from "../api/types";
import { Search, useFilters } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { type Column, PAGE_SIZE, Pager, Table } from "../components/Table";
import { Meter } from "../components/values";
import { count } from "../format";
import { paths } from "../paths";
import { CPU, DISK, GPU, MEMORY } from "../resources";

const SANDBOXES = { key: "sandboxes", name: "Sandboxes", format: count } as const;

const QUOTA_COLUMNS = [SANDBOXES, CPU, MEMORY, DISK, GPU].map(
  ({ key, name, format }): Column<Project> => ({
    name,
    cell(project) {
      const used = project.used[key] ?? 0;
      const quota = project.quota[key];
      return quota == null ? format(used) : <Meter used={used} total={quota} format={format} />;
    },
  }),
);

export function Projects() {
  const filters = useFilters("q");
  const cursor = useCursor(filters.values);
  const params = { query: { ...filters.values, limit: PAGE_SIZE, after: cursor.after } };
  const query = useLive(["projects", params], (signal) =>
    api.GET("/api/v1/projects", { params, signal }),
  );
  return (
    <Page title="Projects" description="Usage and quota. A figure without a bar has no limit.">
      <div className="toolbar">
        <Search filters={filters} name="q" hint="Search projects by name" />
      </div>
      <Loaded query={query}>
        {(page) => (
          <div className="card">
            <Table
              name="Projects"
              rows={page.items}
              rowKey={(project) => project.name}
              empty={<Empty title="No projects match" />}
              columns={[
                {
                  name: "Name",
                  cell: ({ name }) => <Link href={paths.sandboxes({ project: name })}>{name}</Link>,
                },
                ...QUOTA_COLUMNS,
                {
                  name: "Links",
                  kind: "actions",
                  cell: ({ name }) => (
                    <div className="buttons">
                      <Link href={paths.policies({ project: name })}>Policies</Link>
                      <Link href={paths.secrets({ project: name })}>Secrets</Link>
                    </div>
                  ),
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

/** Returns the state of a list within one project, which is the user's unless the address names one. */
export function useProjectList() {
  const session = useSession();
  const filters = useFilters("q", "project");
  const cursor = useCursor(filters.values);
  const project = filters.values.project || session.project;
  const query = { q: filters.values.q, limit: PAGE_SIZE, after: cursor.after };
  const description = (
    <>
      Project <strong>{printable(project)}</strong>.{" "}
      {session.isOperator && <Link href="/projects">Choose another project</Link>}
    </>
  );
  return { filters, cursor, description, params: { path: { project }, query } };
}
