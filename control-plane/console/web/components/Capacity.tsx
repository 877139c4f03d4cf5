import type { Totals } from "../api/types";
import { percent, share } from "../format";
import { CPU, DISK, MEMORY, resourcesOf } from "../resources";
import type { Column } from "./Table";
import { Bar, Meter } from "./values";

export function Capacity({ capacity, reserved }: { capacity: Totals; reserved: Totals }) {
  return (
    <div className="tiles">
      {resourcesOf(capacity).map(({ key, name, format, color }) => (
        <section key={key} className="card tile" aria-label={`${name} reserved`}>
          <h2>{name} reserved</h2>
          <div className="figure">
            {percent(share(reserved[key], capacity[key]))}
            <small>
              {format(reserved[key])} of {format(capacity[key])}
            </small>
          </div>
          <Bar used={reserved[key]} total={capacity[key]} color={color} />
        </section>
      ))}
    </div>
  );
}

type Amounts = Omit<Totals, "gpus_milli">;

export const CAPACITY_COLUMNS = [CPU, MEMORY, DISK].map(
  ({ key, name, format }): Column<{ capacity: Amounts; reserved: Amounts }> => ({
    name: `${name} reserved`,
    cell: (row) => <Meter used={row.reserved[key]} total={row.capacity[key]} format={format} />,
  }),
);
