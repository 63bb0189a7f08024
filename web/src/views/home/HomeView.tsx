/** Owner: home. */
export function HomeView(_props: object) {
  return null;
}
