executor: {type: 'exec:nice', config: {adjustment: 19}}
secrets: {type: 'exec:ini', config: {file: example.ini, section: demo}}
run_log_store: {type: 'exec:gzip', config: {folder: run-logs}}
catalog: {type: 'exec:zip', config: {folder: artifacts}}
notifier: {type: 'exec:logfile', config: {file: notifications.log}}
