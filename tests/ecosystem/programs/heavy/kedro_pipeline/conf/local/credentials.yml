warehouse: {user: example}
