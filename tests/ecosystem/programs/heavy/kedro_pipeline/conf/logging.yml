version: 1
disable_existing_loggers: false
formatters:
  timed: {format: "%(asctime)s %(message)s"}
handlers:
  file:
    class: logging.handlers.RotatingFileHandler
    formatter: timed
    filename: info.log
    maxBytes: 1000000
    backupCount: 2
root: {level: INFO, handlers: [file]}
