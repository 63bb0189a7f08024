import optuna


def objective(trial):
    return (trial.suggest_float("rate", 0, 1) - 0.3) ** 2


def main():
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    sampler = optuna.samplers.TPESampler(seed=0, n_startup_trials=2)
    study = optuna.create_study(
        study_name="rate", storage="sqlite:///study.db", sampler=sampler, load_if_exists=True
    )
    study.optimize(objective, n_trials=4)
    print(len(study.trials), study.best_params)


if __name__ == "__main__":
    main()
