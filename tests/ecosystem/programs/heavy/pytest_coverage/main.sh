pytest --numprocesses 2 --cov=. -qq --cov-report= checks.py
coverage report --include=checks.py --show-missing
