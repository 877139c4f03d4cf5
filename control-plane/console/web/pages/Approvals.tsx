import { useState } from "react";
import { Link } from "wouter";

import { useSession } from "../api/login";
import { useApprovals } from "../api/queries";
import { AllowButton, destination } from "../components/AllowButton";
import { Toggle } from "../components/filters";
import { Page } from "../components/Page";
import { Empty, Loaded, Notice } from "../components/states";
import { Table } from "../components/Table";
import { Relative } from "../components/values";
import { plural } from "../format";
import { paths } from "../paths";

export function Approvals() {
  const { isOperator } = useSession();
  // Reading other users' sandboxes is audited, so a link cannot switch it on.
  const [all, setAll] = useState(false);
  const query = useApprovals(all);
  return (
    <Page
      title="Approvals"
      description="A policy's ask rule holds a connection for up to a minute, and denies it unless you allow it."
      actions={
        isOperator && <Toggle text="Include other users (audited)" isOn={all} onChange={setAll} />
      }
    >
      <Loaded query={query}>
        {({ items, unread }) => (
          <>
            {unread > 0 && (
              <Notice tone="warn">
                {plural(unread, "sandbox", "sandboxes")} could not be read, so the list may be
                incomplete.
              </Notice>
            )}
            <div className="card">
              <Table
                name="Approvals"
                rows={items}
                rowKey={(it) => `${it.sandbox_id} ${destination(it)}`}
                empty={<Empty title="No connections are waiting" />}
                columns={[
                  {
                    name: "Sandbox",
                    cell: (it) => <Link href={paths.sandbox(it.sandbox_id)}>{it.sandbox}</Link>,
                  },
                  { name: "Owner", cell: (it) => it.owner },
                  {
                    name: "Destination",
                    kind: "wrap",
                    cell: (it) => <code>{destination(it)}</code>,
                  },
                  { name: "Rule", kind: "wrap", cell: (it) => it.rule },
                  { name: "Held", kind: "number", cell: (it) => <Relative ms={it.unix_ms} /> },
                  {
                    name: "Actions",
                    kind: "actions",
                    cell: ({ sandbox_id: id, sandbox: name, pattern }) =>
                      pattern && <AllowButton sandbox={{ id, name }} pattern={pattern} />,
                  },
                ]}
              />
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}
