# Even with --offline, npm asks its registry for a newer npm once a week.
export NPM_CONFIG_UPDATE_NOTIFIER=false
npm install --offline --silent --no-audit
npm run --offline --silent build
