import pytest


class Outcomes(list):
    def pytest_runtest_logreport(self, report):
        if report.when == "call":
            self.append((report.nodeid, report.outcome))


def main():
    outcomes = Outcomes()
    status = pytest.main(["-p", "no:terminal", "checks.py"], plugins=[outcomes])
    print(status, outcomes)
    assert status == 0


if __name__ == "__main__":
    main()
