"""Search settings with Optuna; run it again to continue: optuna_search.py SCENARIO TRIALS."""

import sys

import optuna

import p2pftl


def objective(trial):
    lr, out = trial.suggest_float("lr", 1e-3, 0.3, log=True), f"runs/search/{trial.number}"
    training = {"lr": lr, "momentum": trial.suggest_float("momentum", 0.0, 0.95)}
    run = p2pftl.run(sys.argv[1], training=training, seed=1, out=out, quiet=True)
    scores = run.curves.query("split == 'validation' and metric == 'balanced_accuracy'")
    return scores.groupby("twin").value.last().mean()  # never test scores: they judge the winner


storage = optuna.storages.RDBStorage("sqlite:///search.db")
try:
    study = optuna.create_study(
        study_name="search", storage=storage, direction="maximize", load_if_exists=True
    )
    done = study.get_trials(states=[optuna.trial.TrialState.COMPLETE])
    study.optimize(objective, n_trials=int(sys.argv[2]) - len(done))
    print(f"best: runs/search/{study.best_trial.number}", study.best_params)
finally:
    storage.engine.dispose()  # closes the database
