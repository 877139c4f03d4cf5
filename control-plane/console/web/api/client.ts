import createClient from "openapi-fetch";

import { stored } from "../stored";
import { printable, printableJson } from "./printable";
import type { paths } from "./schema";

/** The session's bearer token. A cookie would also reach other ports of the same host. */
export const token = stored("towline.token");

export const api = createClient<paths>();

api.use({
  onRequest({ request }) {
    const current = token.get();
    if (current) request.headers.set("Authorization", `Bearer ${current}`);
  },
  onResponse({ request, response }) {
    const isCurrent = request.headers.get("Authorization") === `Bearer ${token.get() ?? ""}`;
    if (response.status === 401 && isCurrent && !isLogin(request)) token.set(null);
  },
});

const isLogin = (request: Request) => request.method === "POST" && request.url.endsWith("/session");

export class ApiError extends Error {
  /** The HTTP status, or 0 without a response. */
  readonly status: number;

  constructor(status: number, body?: unknown) {
    const message = body instanceof Object && "message" in body ? body.message : undefined;
    const fallback = status
      ? `the server answered with status ${status}`
      : "cannot reach the server";
    super(typeof message === "string" ? printable(message) : fallback);
    this.status = status;
  }

  /** Whether the server refused the request, so that repeating it does not help. */
  get isRefusal() {
    return this.status >= 400 && this.status < 500 && this.status !== 429;
  }
}

export type Call<T> = Promise<{ data?: T; error?: unknown; response: Response }>;

/** Returns the body of a successful call as it is, or throws an `ApiError`. */
export async function rawBody<T>(call: Call<T>): Promise<T> {
  const { data, error, response } = await call.catch(() => {
    throw new ApiError(0);
  });
  if (!response.ok) throw new ApiError(response.status, error);
  return data as T;
}

/** Returns the JSON body of a successful call, or throws an `ApiError`. */
export async function body<T>(call: Call<T>): Promise<T> {
  return printableJson(await rawBody(call));
}
