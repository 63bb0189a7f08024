npm install --offline --silent --no-audit
npm run --offline --silent build
