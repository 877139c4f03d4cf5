import { Search as SearchIcon, X } from "lucide-react";
import { navigate, useSearch } from "wouter/use-browser-location";

import { printable } from "../api/printable";
import { label } from "../format";

const SEARCH_MAX = 200;

export interface Filters<Name extends string> {
  values: Partial<Record<Name, string>>;
  isEmpty: boolean;
  set: (name: Name, value: string) => void;
}

/** Keeps a list's filters in the address, so that a view can be bookmarked and shared. */
export function useFilters<Name extends string>(...names: Name[]): Filters<Name> {
  // The router's `useSearchParams` decodes twice, which would turn a typed `%2e` into a dot.
  const params = new URLSearchParams(useSearch());
  const values: Partial<Record<Name, string>> = {};
  for (const name of names) values[name] = params.get(name) ?? undefined;
  function set(name: Name, value: string) {
    const next = new URLSearchParams(params);
    if (value) next.set(name, value);
    else next.delete(name);
    const search = next.toString();
    navigate(location.pathname + (search && `?${search}`), { replace: true });
  }
  return { values, isEmpty: names.every((name) => !values[name]), set };
}

interface FilterProps<Name extends string> {
  filters: Filters<Name>;
  name: NoInfer<Name>;
}

export function Search<Name extends string>(props: FilterProps<Name> & { hint: string }) {
  const { filters, name, hint } = props;
  return (
    <label className="search">
      <SearchIcon />
      <input
        type="search"
        aria-label={hint}
        placeholder={hint}
        maxLength={SEARCH_MAX}
        spellCheck={false}
        value={filters.values[name] ?? ""}
        onChange={(event) => filters.set(name, event.target.value)}
      />
    </label>
  );
}

export function Choice<Name extends string>(
  props: FilterProps<Name> & {
    any: string;
    options: readonly string[];
    format?: (option: string) => string;
  },
) {
  const { filters, name, any, options, format = label } = props;
  return (
    <select
      aria-label={label(name)}
      value={filters.values[name] ?? ""}
      onChange={(event) => filters.set(name, event.target.value)}
    >
      <option value="">{any}</option>
      {options.map((option) => (
        <option key={option} value={option}>
          {format(option)}
        </option>
      ))}
    </select>
  );
}

export function Toggle(props: { text: string; isOn: boolean; onChange: (isOn: boolean) => void }) {
  const { text, isOn, onChange } = props;
  return (
    <label className="toggle">
      <input type="checkbox" checked={isOn} onChange={({ target }) => onChange(target.checked)} />
      {text}
    </label>
  );
}

/** A filter that a link from another page has set. */
export function Applied<Name extends string>({ filters, name }: FilterProps<Name>) {
  const value = filters.values[name];
  if (value === undefined) return null;
  return (
    <button className="applied" title="Remove this filter" onClick={() => filters.set(name, "")}>
      <span>
        {label(name)}: {printable(value) || "none"}
      </span>
      <X />
    </button>
  );
}

/** Returns whether the texts together contain every word of a search. */
export function matches(search: string | undefined, ...texts: string[]): boolean {
  const all = texts.join(" ").toLowerCase();
  const words = (search ?? "").toLowerCase().split(" ");
  return words.every((word) => all.includes(word));
}
