/** Joins class names, leaving out those that are false or undefined. */
export const classes = (...names: (string | false | undefined)[]) =>
  names.filter(Boolean).join(" ");
