#[derive(serde::Serialize, serde::Deserialize)]
struct Model {
    name: String,
}

fn one(model: Model) {
    let _ = allhands::put(&model);
}

fn many(models: Vec<Model>) {
    let _ = allhands::put(&models);
}

fn main() {}
