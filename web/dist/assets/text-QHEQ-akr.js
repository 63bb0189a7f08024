function e(e){let t=e.slice(0,4096);return t.includes(`\0`)||t.split(`�`).length-1>t.length/5}function t({text:e,isTruncated:t},n=2e3){let r=e.replace(/\n$/,``).split(`
`,n+1);return{text:r.slice(0,n).join(`
`),isTruncated:t||r.length>n}}var n=/"(?:[^"\\]|\\.)*"?|\[[^[\]{}"]{0,300}\]|\{\}|[[\]{},:]|[^\s"[\]{},:]+/gs;function r(e){if(!/^\s*[[{]/.test(e))return e;let t=0,r=()=>`
${`  `.repeat(Math.min(Math.max(t,0),40))}`;return Array.from(e.matchAll(n),([e])=>e===`{`||e===`[`?(t++,e+r()):e===`}`||e===`]`?(t--,r()+e+(t===0?`
`:``)):e===`,`?`,${r()}`:e===`:`?`: `:e.startsWith(`[`)?e.replace(/\s/g,``).replaceAll(`,`,`, `):e).join(``)}export{e as n,t as r,r as t};