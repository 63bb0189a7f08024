/** Moves the focus among the links of a toolbar with the arrow keys, Home and End. */
export function moveAmongLinks(event: KeyboardEvent & { currentTarget: HTMLElement }) {
  if (event.altKey || event.metaKey) return;
  const links = [...event.currentTarget.querySelectorAll("a")];
  const index = links.findIndex((link) => link.matches(":focus"));
  const next = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: links.length - 1 }[
    event.key
  ];
  if (next === undefined) return;
  event.preventDefault();
  links[next]?.focus();
}
