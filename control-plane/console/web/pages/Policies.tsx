import { useLive } from "../api/cache";
import { api, type Call } from "../api/client";
import { Search } from "../components/filters";
import { Card, Page } from "../components/Page";
import { Empty, Loaded } from "../components/states";
import { Pager } from "../components/Table";
import { Relative } from "../components/values";
import { plural } from "../format";
import { useProjectList } from "./Projects";

export function Policies() {
  const { filters, cursor, description, params } = useProjectList();
  const { path } = params;
  const policies = useLive(["policies", params], (signal) =>
    withLines(api.GET("/api/v1/projects/{project}/policies", { params, signal })),
  );
  const ceilings = useLive(["ceilings", path], (signal) =>
    withLines(api.GET("/api/v1/projects/{project}/ceilings", { params: { path }, signal })),
  );
  return (
    <Page title="Policies" description={description}>
      <Loaded query={ceilings}>
        {({ items }) => (
          <>
            <Card title="Ceilings">
              {items.length === 0 && (
                <p className="muted inset">No ceiling limits these policies.</p>
              )}
              <ul className="documents">
                {items.map((ceiling) => (
                  <Document
                    key={ceiling.project}
                    name={ceiling.project ? "Project" : "Cluster"}
                    {...ceiling}
                  />
                ))}
              </ul>
            </Card>
            <Card
              title="Policies"
              aside={<Search filters={filters} name="q" hint="Search by name" />}
            >
              <Loaded query={policies}>
                {(page) => (
                  <>
                    {page.items.length === 0 && <Empty title="No policies match" />}
                    <ul className="documents">
                      {page.items.map((policy) => (
                        <Document key={policy.name} {...policy} />
                      ))}
                    </ul>
                    <Pager cursor={cursor} page={page} />
                  </>
                )}
              </Loaded>
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}

/** Splits each document of a response into lines, before its control characters are escaped. */
async function withLines<T extends { document: string }>(call: Call<{ items: T[] }>) {
  const { data, ...rest } = await call;
  const split = (item: T) => ({
    ...item,
    lines: item.document.trimEnd().replaceAll("\t", "  ").split(/\r?\n/),
  });
  return { ...rest, data: data && { ...data, items: data.items.map(split) } };
}

interface DocumentProps {
  name: string;
  lines: string[];
  sandboxes: number;
  updated_ms?: number | null;
}

function Document({ name, lines, sandboxes, updated_ms }: DocumentProps) {
  return (
    <li>
      <details>
        <summary>
          <strong>{name}</strong>{" "}
          <span className="muted">
            {plural(sandboxes, "sandbox", "sandboxes")} ·{" "}
            {updated_ms ? (
              <>
                changed <Relative ms={updated_ms} />
              </>
            ) : (
              "built in"
            )}
          </span>
        </summary>
        <pre>
          {lines.map((line, index) => (
            <span key={index}>{line + "\n"}</span>
          ))}
        </pre>
      </details>
    </li>
  );
}
