import { useEffect, useState } from "preact/hooks";

export type Theme = "light" | "dark";

const KEY = "dagmar-theme";
const CHANGE_EVENT = "themechange";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

const systemTheme = (): Theme => (prefersDark.matches ? "dark" : "light");
const currentTheme = () => (localStorage.getItem(KEY) as Theme | null) ?? systemTheme();

export function applyTheme() {
  document.documentElement.dataset.theme = currentTheme();
  dispatchEvent(new Event(CHANGE_EVENT));
}

prefersDark.addEventListener("change", applyTheme);

/** Choosing the system's theme follows the system again. */
export function setTheme(theme: Theme) {
  if (theme === systemTheme()) localStorage.removeItem(KEY);
  else localStorage.setItem(KEY, theme);
  applyTheme();
}

export function useTheme(): Theme {
  const [theme, update] = useState(currentTheme);
  useEffect(() => {
    const onChange = () => update(currentTheme());
    addEventListener(CHANGE_EVENT, onChange);
    return () => removeEventListener(CHANGE_EVENT, onChange);
  }, []);
  return theme;
}
