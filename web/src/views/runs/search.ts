// The text of the search field, in which words of the form `name=value` select by parameter.

/** A value with spaces is quoted like a JSON string. */
const PARAMETER = /(?<=^|\s)([^\s=]+)=("(?:[^"\\]|\\.)*"(?=\s|$)|\S*)/g;

export interface Search {
  text: string;
  parameters: Record<string, string>;
}

function unquote(value: string): string {
  try {
    return value.startsWith('"') ? JSON.parse(value) : value;
  } catch {
    // The user has not typed the closing quote yet.
    return value;
  }
}

export function parseSearch(search: string): Search {
  const parameters = [...search.matchAll(PARAMETER)].flatMap(([, name = "", value]) =>
    value ? [[name, unquote(value)] as const] : [],
  );
  return { text: search.replace(PARAMETER, "").trim(), parameters: Object.fromEntries(parameters) };
}

const quote = (value: string) => (/^[^\s"]+$/.test(value) ? value : JSON.stringify(value));

/** Adds a parameter to a search, or replaces its value. `json` is the value as the API returns it. */
export function withParameter(search: string, name: string, json: string): string {
  const { text, parameters } = parseSearch(search);
  const words = Object.entries({ ...parameters, [name]: unquote(json) }).map(
    ([key, value]) => `${key}=${quote(value)}`,
  );
  return [text, ...words].join(" ").trim();
}
